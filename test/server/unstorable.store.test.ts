/** Tests messages whose writes can never be stored, and the limit errors that are not a message's fault. */
import { assert, describe } from "@effect/vitest"
import { Clock, Effect, Layer, Schema } from "effect"
import { Admin, Backend, BackendError, Tenant, Transaction } from "effect-dgen"
import { CurrentTenant } from "../../src/internal/store/tenant/service.ts"
import { containing } from "../support/matchers.ts"
import { storeSuite } from "../support/storeSuite.ts"
import { atOnce } from "../support/within.ts"
import { assertConsistent, deadLetters, Desk, failing, operate, startDesk, TUID } from "./desk.ts"
import * as DgenServer from "./hostable.ts"
import { inTenant, interceptedTenant, makeTests, serverKeys, touches, until } from "./support.ts"

/** A part of the error for each kind of message. */
const CAUSES = {
  id: `the state at "items.kkk`,
  key: "EntryTooLarge: a key",
  surrogate: "InvalidArgument",
  value: "EntryTooLarge: a value",
  transaction: "TransactionTooLarge",
  timers: "maxTimers",
  timerId: "InvalidOption",
  cast: "PayloadTooLarge",
  reply: `the reply of "`
}

const tooLarge = new BackendError.BackendError({ reason: new BackendError.TransactionTooLarge({ message: "commit" }) })
const tooOld = new BackendError.BackendError({ reason: new BackendError.TransactionTooOld({ message: "slow" }) })

/** Builds a tenant layer in which `before` precedes the reads of the keys and ranges that contain `text`. */
const withReadFault = Effect.fnUntraced(
  function*(text: string, before: Effect.Effect<void, BackendError.BackendError>) {
    const backend = yield* Backend.Backend
    // A handler's reads run with its frozen clock.
    const fault = Effect.provideService(before, Clock.Clock, yield* Clock.Clock)
    const hasText = containing(text)
    const guard = (key: Uint8Array) => hasText(key) ? fault : Effect.void
    const begin = Effect.map(backend.begin, (driver): Backend.DriverTransaction => ({
      readVersion: driver.readVersion,
      get: (key) => Effect.andThen(guard(key), () => driver.get(key)),
      getRange: (from, to, options) =>
        Effect.andThen(
          options.limit === Infinity ? guard(from) : Effect.void,
          () => driver.getRange(from, to, options)
        ),
      commit: (request, onPreCommitted) => driver.commit(request, onPreCommitted),
      close: () => driver.close()
    }))
    const layer = Layer.succeed(Backend.Backend, Backend.Backend.of({ ...backend, begin }))
    return yield* Layer.build(Layer.provide(Layer.fresh(Tenant.layer((yield* CurrentTenant).path)), layer))
  }
)

storeSuite((name, backend) => {
  const test = makeTests(backend, "unstorable")

  describe(`${name}: messages that cannot be stored`, () => {
    for (const [fault, cause] of Object.entries(CAUSES)) {
      test.slow(
        `a call that can never be stored (${fault}) is dead-lettered at once, on every path`,
        Effect.gen(function*() {
          const { server } = yield* startDesk()
          const client = yield* Desk.client()
          for (const call of [server.call("Ask", fault), client.call("Ask", fault), server.call("Work", fault)]) {
            const error = yield* atOnce(Effect.flip(call))
            assert.deepInclude(error, { _tag: "DeadLettered", attempts: 1 })
            assert.include(error.message, cause)
          }
          const priority = yield* Effect.flip(server.priorityCall("Ask", fault))
          assert.deepStrictEqual([priority._tag, priority.message.includes(cause)], ["HandlerCrashed", true])
          assert.lengthOf(yield* deadLetters, 3)
          assert.deepStrictEqual(yield* server.call("Ids"), [])
        })
      )
    }
    for (const consumeK of [undefined, 10]) {
      test(
        `only the unstorable messages of a batch are dead-lettered (consumeK ${consumeK})`,
        Effect.gen(function*() {
          const { server } = yield* startDesk({ consumeK })
          yield* server.castAll(["a", "id", "b", "value", "timers", "c"].map((id) => ["Put", id] as const))
          assert.deepStrictEqual(yield* server.call("Ids"), ["a", "b", "c"])
          assert.include((yield* Effect.flip(server.info("Tell", "id"))).message, CAUSES.id)
          yield* server.castLater("Put", "id", { delay: 1 })
          const letters = yield* until(deadLetters, ({ length }) => length === 4)
          assert.deepStrictEqual(letters.map(({ attempts }) => attempts), [1, 1, 1, 1])
          yield* assertConsistent
        })
      )
    }
    test(
      "an out-of-band message that can never be stored fails its own sender, and no other message",
      Effect.gen(function*() {
        const { server } = yield* startDesk()
        const ids = ["id", "a", "value", "b", "timers"]
        type Tagged = { readonly _tag: string }
        const sends = ids.flatMap((id): Array<Effect.Effect<unknown, Tagged>> => [
          server.priorityCast("Put", id.length > 1 ? id : `cast ${id}`),
          server.info("Tell", id.length > 1 ? id : `info ${id}`),
          server.priorityCall("Ask", id.length > 1 ? id : `call ${id}`)
        ])
        const toTag = Effect.match({ onFailure: ({ _tag }: Tagged) => _tag, onSuccess: () => "handled" })
        assert.deepStrictEqual(
          yield* Effect.forEach(sends, (send) => toTag(send), { concurrency: "unbounded" }),
          ids.flatMap((id) => Array(3).fill(id.length > 1 ? "HandlerCrashed" : "handled"))
        )
        assert.lengthOf(yield* server.call("Ids"), 6)
        assert.deepStrictEqual([yield* deadLetters, yield* server.queueLength], [[], 0])
      })
    )
    test(
      "a message that only the backend rejects at the commit is dead-lettered at once",
      Effect.gen(function*() {
        const { header, state } = yield* serverKeys(TUID)
        const isBad = containing("bad")
        const isRefused = (write: Backend.Mutation) =>
          write.op === "set" && (touches(state)(write) || touches(header)(write)) && isBad(write.value)
        const tenant = yield* interceptedTenant({
          before: ({ mutations }) => mutations.some(isRefused) ? Effect.fail(tooLarge) : Effect.void
        })
        const { server } = yield* inTenant(tenant)(startDesk({ consumeK: 5 }))
        yield* server.castAll([["Put", "a"], ["Put", "bad"], ["Put", "b"]])
        assert.deepInclude(yield* atOnce(Effect.flip(server.call("Work", "bad"))), { _tag: "DeadLettered" })
        assert.deepStrictEqual([yield* server.call("Ids"), (yield* deadLetters).length], [["a", "b"], 2])
      })
    )
    for (const [text, id] of [["state", "a"], ["slow", "read"]] as const) {
      test.nightly(
        `a transaction that times out while the store reads (${text}) counts no delivery attempt`,
        Effect.gen(function*() {
          let isSlow = false
          const fault = Effect.suspend(() =>
            !isSlow ? Effect.void : Effect.delay(text === "state" ? Effect.fail(tooOld) : Effect.void, 4_800)
          )
          const options = { deadLetterThreshold: 1, cache: false }
          const { server } = yield* inTenant(yield* withReadFault(text, fault))(startDesk(options))
          // On a remote store, a small state is read ahead with a limit, which the fault does not match.
          yield* server.castAll(Array.from({ length: 60 }, (_, i) => ["Put", `${i}`.padEnd(30)] as const))
          yield* server.call("Ids", undefined, { timeout: "1 minute" })
          isSlow = true
          yield* server.cast("Put", id)
          const row = yield* failing(0)
          assert.include(row.lastError!.message, "TransactionTooOld")
          isSlow = false
          yield* operate("retry", row.id)
          assert.deepStrictEqual([(yield* server.call("Ids")).at(-1), yield* deadLetters], [id, []])
        })
      )
    }
    test.slow(
      "a message whose own writes exceed a transaction is dead-lettered although a migration is pending",
      Effect.gen(function*() {
        const messages = { Keys: DgenServer.call(), Actions: DgenServer.call() }
        class Old extends DgenServer.Service<Old>()("Notes", { state: Schema.Int, messages: {} }) {}
        class New extends DgenServer.Service<New>()("Notes", {
          state: DgenServer.versions(Schema.Int).to(Schema.String, String),
          messages,
          actions: { Send: DgenServer.durable({ payload: Schema.String }) }
        }) {}
        const tuid = ["Notes"]
        const old = Old.behaviour({ init: Effect.succeed(1), handlers: {} })
        yield* inTenant(yield* interceptedTenant({}))(Effect.scoped(Old.start(old, { tuid, consume: false })))
        const behaviour = New.behaviour({
          init: Effect.succeed(""),
          handlers: {
            Keys: () =>
              Effect.as(
                Effect.forEach(Array.from({ length: 60 }), (_, i) => Transaction.set([i], new Uint8Array(100_000))),
                DgenServer.reply(undefined, "x".repeat(5_000_000))
              ),
            Actions: () =>
              DgenServer.reply(undefined, "", Array.from({ length: 130 }, () => New.action("Send", "x".repeat(80_000))))
          }
        })
        const server = yield* Effect.provide(
          New.start(behaviour, { tuid }),
          New.layerActions({ Send: () => Effect.void })
        )
        for (const sender of [server, yield* New.client()]) {
          for (const tag of ["Keys", "Actions"] as const) {
            assert.strictEqual((yield* Effect.flip(sender.call(tag, { timeout: "1 minute" })))._tag, "DeadLettered")
          }
        }
        assert.strictEqual(yield* server.state, "1")
      })
    )
    test(
      "a migration that produces an unstorable state dead-letters no message",
      Effect.gen(function*() {
        const messages = { Touch: DgenServer.cast() }
        class Old extends DgenServer.Service<Old>()("Notes", { state: Schema.String, messages }) {}
        class New extends DgenServer.Service<New>()("Notes", {
          state: DgenServer.versions(Schema.String).to(
            Schema.Array(Schema.Struct({ id: Schema.String })),
            (id) => [{ id }]
          ),
          messages
        }) {}
        const tuid = ["Notes"]
        const touch = Effect.succeed("k".repeat(10_000))
        const old = Old.behaviour({ init: touch, handlers: { Touch: (_, state) => DgenServer.noReply(state) } })
        const other = yield* interceptedTenant({})
        yield* inTenant(other)(Effect.scoped(Old.start(old, { tuid, consume: false })))
        let runs = 0
        const server = yield* New.start(
          New.behaviour({
            init: Effect.succeed([]),
            handlers: { Touch: (_, state) => DgenServer.noReply([...state, { id: `${runs++}` }]) }
          }),
          { tuid, deadLetterThreshold: 1 }
        )
        yield* server.cast("Touch")
        yield* Effect.andThen(until(Effect.void, () => runs > 0), Effect.sleep("5 seconds"))
        const row = yield* Tenant.transact(Admin.servers.get("Notes", tuid))
        assert.deepStrictEqual([row.queueLength, row.attempts, row.deadLetters], [1, 0, 0])
      })
    )
  })
})
