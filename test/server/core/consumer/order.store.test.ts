/** Tests message order, exactly-once handling and which transactions conflict (rule R8). */
import { assert, describe } from "@effect/vitest"
import { Deferred, Effect, Fiber, Schema } from "effect"
import { type Backend, Tenant, Transaction } from "effect-dgen"
import { storeSuite } from "../../../support/storeSuite.ts"
import * as DgenServer from "../../hostable.ts"
import {
  conflict,
  fastRestart,
  inTenant,
  interceptedTenant,
  makeTests,
  otherTenantLayer,
  serverKeys,
  touches,
  until
} from "../../support.ts"

const ONE = Uint8Array.of(1, 0, 0, 0, 0, 0, 0, 0)

class Refused extends Schema.TaggedError<Refused>()("Refused", {}) {}

class Book extends DgenServer.Service<Book>()("Book", {
  state: Schema.Struct({ lines: Schema.Array(Schema.String), sum: Schema.Int }),
  messages: {
    Write: DgenServer.cast({ payload: { line: Schema.String } }),
    Read: DgenServer.call({ success: Schema.Array(Schema.String) }),
    Add: DgenServer.call({ payload: { by: Schema.Int }, success: Schema.Int }),
    AddCast: DgenServer.cast({ payload: { by: Schema.Int } }),
    Touch: DgenServer.cast(),
    Refuse: DgenServer.call({ payload: { line: Schema.String }, error: Refused })
  }
}) {}

const start = (options: DgenServer.Options = {}, runs: Array<string> = []) =>
  Book.start(
    Book.behaviour({
      init: Effect.succeed({ lines: [], sum: 0 }),
      handlers: {
        Write: ({ line }, state) => {
          runs.push(line)
          return DgenServer.noReply({ ...state, lines: [...state.lines, line] })
        },
        Read: (_, state) => DgenServer.reply(state.lines, state),
        Add: ({ by }, state) => {
          runs.push(`add ${by}`)
          return DgenServer.reply(state.sum + by, { ...state, sum: state.sum + by })
        },
        AddCast: ({ by }, state) => DgenServer.noReply({ ...state, sum: state.sum + by }),
        Touch: (_, state) => Effect.as(Transaction.add(["touches"], 1), DgenServer.noReply(state)),
        Refuse: Effect.fnUntraced(function*({ line }) {
          yield* Transaction.set(["refused", line], Uint8Array.of(1))
          yield* Transaction.set(["kept"], Uint8Array.of(2))
          yield* Transaction.clearRange(["cleared"])
          yield* Book.castTx("Write", { line })
          return yield* new Refused()
        })
      }
    }),
    { ...fastRestart, tuid: ["Book"], ...options }
  )

/** Creates a tenant layer that, once `control.hold` is set, blocks the next commit that writes under `prefix`. */
const blockingTenant = (prefix: Uint8Array) =>
  Effect.gen(function*() {
    const begun = yield* Deferred.make<void>()
    const go = yield* Deferred.make<void>()
    const control = { hold: false }
    const tenant = yield* interceptedTenant({
      before: ({ mutations }: Backend.CommitRequest) =>
        Effect.suspend(() => {
          if (!control.hold || !mutations.some(touches(prefix))) return Effect.void
          control.hold = false
          return Effect.andThen(Deferred.succeed(begun, undefined), Deferred.await(go))
        })
    })
    return { begun: Deferred.await(begun), go: Deferred.succeed(go, undefined), tenant, control }
  })

storeSuite((name, backend) => {
  const live = makeTests(backend, "order")

  describe(`${name}: message order`, () => {
    for (const consumeK of [1, 3, 50]) {
      live(
        `each sender's messages are handled once and in order by several consumers (consumeK ${consumeK})`,
        Effect.gen(function*() {
          const server = yield* start({ consumeK })
          const others = [yield* otherTenantLayer, yield* otherTenantLayer]
          for (const other of others) yield* inTenant(other)(start({ consumeK }))
          const senders = [yield* Book.client()]
          for (const other of others) senders.push(yield* inTenant(other)(Book.client()))
          yield* Effect.forEach(
            senders,
            (sender, s) =>
              Effect.forEach(Array.from({ length: 15 }, (_, i) => i), (i) =>
                i % 5 === 0
                  ? sender.castAll([["Write", { line: `${s} ${i}` }], ["Write", { line: `${s} ${i}+` }]])
                  : sender.cast("Write", { line: `${s} ${i}` })),
            { concurrency: "unbounded" }
          )
          const { lines } = (yield* until(server.state, (state) => state!.lines.length >= 54))!
          for (const s of [0, 1, 2]) {
            const senderLines = lines.filter((line) => line.startsWith(`${s} `))
            const expected = Array.from(
              { length: 15 },
              (_, i) => i % 5 === 0 ? [`${s} ${i}`, `${s} ${i}+`] : [`${s} ${i}`]
            )
            assert.deepStrictEqual(senderLines, expected.flat())
          }
          assert.strictEqual(lines.length, 54)
        })
      )
    }
    live.startedOnly("a hosted batch clears the ready marker, which conflicts with senders")(
      "messages enqueued while a batch commits do not make the batch run again",
      Effect.gen(function*() {
        const runs: Array<string> = []
        const { begun, control, go, tenant } = yield* Effect.flatMap(
          serverKeys(["Book"]),
          ({ pop }) => blockingTenant(pop)
        )
        const sender = yield* Book.client()
        yield* inTenant(tenant)(start({ consumeK: 2 }, runs))
        control.hold = true
        yield* sender.castAll(["a", "b"].map((line) => ["Write", { line }] as const))
        yield* begun
        for (const line of ["c", "d"]) yield* sender.cast("Write", { line })
        assert.strictEqual(yield* sender.queueLength, 4)
        yield* go
        yield* until(sender.state, (state) => state!.lines.length === 4)
        assert.deepStrictEqual(runs, ["a", "b", "c", "d"])
      })
    )
    live(
      "messages enqueued while an inline call commits do not make the call run again, and are handled after it",
      Effect.gen(function*() {
        const runs: Array<string> = []
        const { begun, control, go, tenant } = yield* Effect.flatMap(
          serverKeys(["Book"]),
          ({ header }) => blockingTenant(header)
        )
        const server = yield* inTenant(tenant)(start({}, runs))
        const sender = yield* Book.client()
        control.hold = true
        const call = yield* Effect.forkChild(server.call("Add", { by: 1 }))
        yield* begun
        const stopping = yield* Effect.forkChild(server.stop(), { startImmediately: true })
        yield* sender.cast("Write", { line: "after" })
        yield* go
        assert.strictEqual(yield* Fiber.join(call), 1)
        yield* Fiber.join(stopping)
        assert.deepStrictEqual(runs, ["add 1"])
        yield* start({}, runs)
        yield* until(sender.state, (state) => state!.lines.length === 1)
        assert.deepStrictEqual(runs, ["add 1", "after"])
      })
    )
    live(
      "a message that two consumers take is handled once, even if it changes no state",
      Effect.gen(function*() {
        const { pop } = yield* serverKeys(["Book"])
        const both = yield* Deferred.make<void>()
        let taking = 0
        const hooks = {
          before: ({ mutations }: Backend.CommitRequest) =>
            Effect.suspend(() => {
              if (!mutations.some(touches(pop)) || taking >= 2) return Effect.void
              if (++taking === 2) Deferred.doneUnsafe(both, Effect.void)
              return Deferred.await(both)
            })
        }
        const sender = yield* Book.client()
        yield* sender.cast("Touch")
        const consumers = yield* Effect.forEach(
          [1, 2],
          () =>
            Effect.flatMap(
              interceptedTenant(hooks),
              (tenant) => inTenant(tenant)(DgenServer.withoutHost(start({ consumeK: 2 })))
            )
        )
        yield* Deferred.await(both)
        for (const consumer of consumers) yield* consumer.stop()
        assert.deepStrictEqual(yield* Tenant.transact(Transaction.get(["touches"])), ONE)
        assert.strictEqual(yield* sender.queueLength, 0)
      })
    )
    live(
      "a batch whose commit conflicts is applied exactly once",
      Effect.gen(function*() {
        const runs: Array<string> = []
        let conflicts = 4
        const { pop } = yield* serverKeys(["Book"])
        const tenant = yield* interceptedTenant({
          before: ({ mutations }) =>
            Effect.suspend(() => mutations.some(touches(pop)) && conflicts-- > 0 ? Effect.fail(conflict) : Effect.void)
        })
        const sender = yield* Book.client()
        yield* sender.castAll(["a", "b"].map((line) => ["Write", { line }] as const))
        const server = yield* inTenant(tenant)(start({ consumeK: 2 }, runs))
        yield* until(sender.queueLength, (length) => length === 0)
        // Four runs conflict before one commits. A batch that conflicts repeatedly is made smaller.
        assert.isAtLeast(runs.length, 8)
        assert.deepStrictEqual(yield* server.call("Read"), ["a", "b"])
      })
    )
    live(
      "every message takes effect once, however it is sent and whichever consumer handles it",
      Effect.gen(function*() {
        const one = yield* start()
        const two = yield* start({ consumeK: 4 })
        const three = yield* Effect.flatMap(otherTenantLayer, (context) => inTenant(context)(start({ consumeK: 2 })))
        const handles = [one, two, three]
        const sends = handles.flatMap((handle) => [
          handle.call("Add", { by: 1 }, { timeout: "20 seconds" }),
          handle.priorityCall("Add", { by: 1 }, { timeout: "20 seconds" }),
          handle.cast("AddCast", { by: 1 }),
          handle.priorityCast("AddCast", { by: 1 }),
          handle.castAll([["AddCast", { by: 1 }], ["AddCast", { by: 1 }]])
        ])
        yield* Effect.forEach(
          Array.from({ length: 5 }, () => sends).flat(),
          (mode) => mode as Effect.Effect<unknown, any>,
          {
            concurrency: "unbounded",
            discard: true
          }
        )
        yield* until(one.queueLength, (length) => length === 0)
        assert.strictEqual((yield* until(one.state, (state) => state!.sum >= 90))!.sum, 90)
        assert.strictEqual(yield* two.call("Add", { by: 0 }), 90)
      })
    )
    for (const [mode, options] of Object.entries({ inline: {}, queued: { consumeK: 5 } })) {
      live(
        `the writes and casts of a handler that fails with its declared error are rolled back (${mode})`,
        Effect.gen(function*() {
          const server = yield* start(options)
          yield* Tenant.transact(Effect.andThen(
            Transaction.set(["kept"], Uint8Array.of(1)),
            Transaction.set(["cleared", "never"], Uint8Array.of(1))
          ))
          const get = (...key: ReadonlyArray<string>) => Tenant.transact(Transaction.get(key))
          for (const call of [server.call, server.priorityCall]) {
            assert.strictEqual((yield* Effect.flip(call("Refuse", { line: "no" })))._tag, "Refused")
          }
          assert.isUndefined(yield* get("refused", "no"))
          assert.deepStrictEqual(yield* get("kept"), Uint8Array.of(1))
          assert.deepStrictEqual(yield* get("cleared", "never"), Uint8Array.of(1))
          assert.strictEqual(yield* server.queueLength, 0)
          assert.deepStrictEqual(yield* server.call("Read"), [])
        })
      )
    }
  })
})
