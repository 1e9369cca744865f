/** Events in a caller-managed transaction commit together with the application's tables, or not at all. */
import { assert, describe } from "@effect/vitest"
import { Effect } from "effect"
import { PostgresBackend } from "effect-dgen"
import { chats, eventsOf, follow, tuid } from "../../server/features/events/support.ts"
import { client, ISOLATION_LEVELS, live } from "../../store/userTransaction/userClient.ts"

const { append, Chat, client: chat } = chats()

describe("event logs with transactWith", () => {
  for (const level of ISOLATION_LEVELS) {
    live(`a caller-managed transaction at ${level} emits its events only if it commits`, () =>
      Effect.gen(function*() {
        const { pg, run } = yield* client
        yield* append(["first"])
        const follower = yield* follow((yield* chat).events())
        for (const end of ["ROLLBACK", "COMMIT"]) {
          yield* run(`BEGIN ISOLATION LEVEL ${level}`)
          const { items } = yield* PostgresBackend.transactWith(pg, Chat.readEvents({ tuid }))
          assert.deepStrictEqual(eventsOf(items), ["first"])
          for (const n of [1, 2]) yield* PostgresBackend.transactWith(pg, Chat.emitTx(`${end} ${n}`, { tuid }))
          yield* run(end)
        }
        assert.deepStrictEqual(yield* follower.take(3), ["first", "COMMIT 1", "COMMIT 2"])
      }))
  }
})
