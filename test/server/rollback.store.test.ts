/** Tests that a failing handler's writes are rolled back, and that a requeued message keeps its id. */
import { assert, describe } from "@effect/vitest"
import { Deferred, Effect, Exit, Fiber, Option, Schema } from "effect"
import { Admin, DgenQueue, Tenant, Transaction } from "effect-dgen"
import { storeSuite } from "../support/storeSuite.ts"
import * as DgenServer from "./hostable.ts"
import { makeTests } from "./support.ts"

class Account extends DgenServer.Service<Account>()("Account", {
  state: Schema.Struct({ taken: Schema.Array(Schema.String) }),
  messages: {
    Take: DgenServer.call({ payload: { item: Schema.String, fails: Schema.Boolean }, error: Schema.String }),
    Wipe: DgenServer.call({ error: Schema.String }),
    Noted: DgenServer.cast({ payload: { item: Schema.String } }),
    Hold: DgenServer.call({ success: Schema.Array(Schema.String), locks: true }),
    Poison: DgenServer.cast()
  }
}) {}

const behaviour = Account.behaviour({
  init: Effect.succeed({ taken: [] }),
  handlers: {
    Take: Effect.fnUntraced(function*({ fails, item }, state) {
      yield* Transaction.set(["item", item], new Uint8Array(1))
      yield* Transaction.add(["count"], 1)
      yield* Account.castTx("Noted", { item })
      if (fails) return yield* Effect.fail("refused")
      return DgenServer.reply(undefined, { taken: [...state.taken, item] })
    }),
    Wipe: Effect.fnUntraced(function*() {
      yield* Transaction.clearRange(["item"])
      yield* Transaction.set(["item", "new"], new Uint8Array(1))
      return yield* Effect.fail("refused")
    }),
    Noted: ({ item }, state) => DgenServer.noReply({ taken: [...state.taken, `noted ${item}`] }),
    Hold: (_, state) => DgenServer.lock(state),
    Poison: () => Effect.die(new Error("poison"))
  }
})

const count = Tenant.transact(
  Effect.map(
    Transaction.get(["count"]),
    (bytes) => bytes === undefined ? 0 : new DataView(bytes.buffer).getInt32(0, true)
  )
)

const items = Tenant.transact(Effect.map(Transaction.getRange(["item"]), (rows) => rows.map((row) => row.key[1])))

storeSuite((name, backend) => {
  const live = makeTests(backend, "rollback")
  const start = (options: DgenServer.Options, ids: (id: string) => Effect.Effect<ReadonlyArray<string>>) =>
    Account.start(behaviour, { tuid: ["Account"], ...options }).pipe(
      Effect.provide(Account.layerLocked({
        Hold: (_, state, { id }) => Effect.map(ids(id), (all) => DgenServer.reply(all, state))
      }))
    )
  const idle = () => Effect.succeed([])

  describe(`${name}: rollback and requeue`, () => {
    for (const consumeK of [1, 8]) {
      live(
        `the writes and casts of a failing handler are rolled back (consumeK ${consumeK})`,
        Effect.gen(function*() {
          const server = yield* start({ consumeK }, idle)
          const take = (item: string, fails: boolean) => Effect.exit(server.call("Take", { item, fails }))
          const exits = yield* Effect.forEach(
            [take("a", false), take("b", true), take("c", false), take("d", true)],
            (call) => call,
            { concurrency: "unbounded" }
          )
          assert.deepStrictEqual(exits.map(Exit.isSuccess), [true, false, true, false])
          // This call is handled after all the casts.
          assert.strictEqual(yield* Effect.flip(server.call("Wipe")), "refused")
          assert.strictEqual(yield* count, 2)
          assert.deepStrictEqual(yield* items, ["a", "c"])
          assert.deepStrictEqual([...(yield* server.state)!.taken].sort(), ["a", "c", "noted a", "noted c"])
        })
      )
    }

    live(
      "a message that is requeued after its lock is broken keeps its id",
      Effect.gen(function*() {
        const first = yield* Deferred.make<string>()
        const seen: Array<string> = []
        const server = yield* start({ consumeK: 5, deadLetterThreshold: 1 }, (id) =>
          Effect.suspend(() => {
            seen.push(id)
            if (seen.length > 1) return Effect.succeed(seen)
            return Effect.andThen(Deferred.succeed(first, id), Effect.never)
          }))
        const other = yield* Effect.forkChild(server.call("Hold", undefined, { timeout: "1 minute" }))
        yield* Deferred.await(first)
        assert.isTrue(yield* Tenant.transact(Admin.servers.unlock("Account", ["Account"])))
        // A second consumer takes the message, because the first is still running its handler.
        yield* start({ consumeK: 5 }, (id) =>
          Effect.sync(() => {
            seen.push(id)
            return seen
          }))
        const ids = yield* Fiber.join(other)
        assert.lengthOf(ids, 2)
        assert.strictEqual(ids[0], ids[1])
      })
    )

    live(
      "the dead-letter handler receives the message id, which is unchanged after a requeue",
      Effect.gen(function*() {
        const letters: Array<string> = []
        const deadLettered = yield* Effect.all([Deferred.make<void>(), Deferred.make<void>()])
        const server = yield* start({ consumeK: 5, deadLetterThreshold: 1 }, idle).pipe(
          Effect.provide(Account.layerDeadLetter((letter) =>
            Effect.suspend(() => {
              letters.push(letter.id)
              return Effect.asVoid(Deferred.succeed(deadLettered[letters.length - 1]!, undefined))
            })
          ))
        )
        yield* server.cast("Poison")
        yield* Deferred.await(deadLettered[0])
        const [letter] = (yield* Tenant.transact(DgenQueue.peekDeadLetters(Account.queue()))).items
        yield* Tenant.transact(DgenQueue.requeue(Account.queue(), letter!.id))
        yield* Deferred.await(deadLettered[1])
        assert.isTrue(letters[0] !== "" && letters[0] === letters[1])
        assert.isTrue(Option.isNone(yield* Tenant.transact(Admin.servers.lock("Account", ["Account"]))))
      })
    )
  })
})
