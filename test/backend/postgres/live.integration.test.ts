// @module-tag own-postgres because a test kills and restores the server.
/** Subscriptions and followers on PostgreSQL: caller-managed transactions, a crash of the server and a restore. */
import { assert, describe } from "@effect/vitest"
import { Effect, Queue, Stream } from "effect"
import { PostgresBackend, Tenant } from "effect-dgen"
import { chats, errorTag, follow } from "../../server/features/events/support.ts"
import { client, ISOLATION_LEVELS, live } from "../../store/userTransaction/userClient.ts"
import { Counter, increment, tuid } from "./counter.ts"
import { ownServer } from "./support.ts"

const server = ownServer()

const chat = chats()

/** Subscribes to the counter. The returned effect takes its next state. */
const subscribe = Effect.flatMap(
  Counter.client({ tuid }),
  ({ changes }) => Effect.map(Stream.toQueue(changes, { capacity: "unbounded" }), Queue.take)
)

describe("subscriptions on PostgreSQL", () => {
  for (const level of ISOLATION_LEVELS) {
    live(
      `changes emits the state of a caller-managed transaction at ${level} only if it commits`,
      () =>
        Effect.gen(function*() {
          const { pg, run } = yield* client
          const next = yield* subscribe
          assert.isUndefined(yield* next)
          for (const [count, end] of [[1, "ROLLBACK"], [2, "COMMIT"]] as const) {
            yield* run(`BEGIN ISOLATION LEVEL ${level}`)
            yield* Effect.replicateEffect(PostgresBackend.transactWith(pg, increment), count)
            yield* run(end)
          }
          assert.strictEqual(yield* next, 2)
        })
    )
  }

  live(
    "open streams resume after a crash of the server, and report a restore without waiting for a commit",
    () =>
      Effect.gen(function*() {
        const next = yield* subscribe
        const follower = yield* follow((yield* chat.client).events())
        assert.isUndefined(yield* next)
        const write = Effect.fnUntraced(function*(count: number) {
          yield* Effect.andThen(Tenant.transact(increment), chat.append([`${count}`]))
          assert.deepStrictEqual([yield* next, yield* follower.take()], [count, [`${count}`]])
        })
        yield* write(1)
        yield* Effect.promise(() => server.kill().then(server.start))
        yield* write(2)
        const backup = yield* Effect.promise(server.backUp)
        yield* write(3)
        yield* Effect.promise(() => server.restore(backup, "snapshot"))
        assert.deepStrictEqual([yield* next, yield* errorTag(follower.take())], [2, "CursorExpired"])
      })
  )
})
