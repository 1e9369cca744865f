/** Tests the basic server behaviour that every backend must support. */
import { assert, describe } from "@effect/vitest"
import { Deferred, Effect, Exit, Fiber, Layer, Logger, Schedule, Schema, Scope } from "effect"
import { Tenant, Transaction } from "effect-dgen"
import { CurrentTenant } from "../../src/internal/store/tenant/service.ts"
import { storeSuite } from "../support/storeSuite.ts"
import { until } from "../support/until.ts"
import * as DgenServer from "./hostable.ts"
import { Ledger, ledger, ledgerActions } from "./ledger.ts"
import { makeTests } from "./support.ts"

/** Returns a view of a handle that accepts untyped arguments. */
const untyped = (server: object) =>
  server as Record<"call" | "cast" | "castAll" | "info", (...args: ReadonlyArray<unknown>) => Effect.Effect<void, any>>

const fast = { restart: Schedule.forever }

storeSuite((name, backend) => {
  const live = makeTests(backend, "server")

  const start = (
    { onAction, runs, ...options }: DgenServer.Options & {
      readonly runs?: (item: string) => void
      readonly onAction?: any
    } = {}
  ) =>
    Ledger.start(ledger(runs), { ...fast, tuid: ["Ledger"], ...options }).pipe(
      Effect.provide(ledgerActions(onAction))
    )

  describe(name, () => {
    for (const consumeK of [1, 7]) {
      describe(`consumeK ${consumeK}`, () => {
        live(
          "casts are handled once each and in order, before later calls",
          Effect.gen(function*() {
            const server = yield* start({ consumeK })
            const items = Array.from({ length: 40 }, (_, i) => `item ${i}`)
            yield* server.castAll(items.slice(0, 20).map((item) => ["Record", { item }] as const))
            for (const item of items.slice(20)) yield* server.cast("Record", { item })
            assert.strictEqual(yield* server.call("Append", { item: "last" }), 41)
            assert.deepStrictEqual(yield* server.call("Items"), [...items, "last"])
            assert.strictEqual(yield* server.queueLength, 0)
          })
        )
        live(
          "each of many concurrent callers receives its own reply",
          Effect.gen(function*() {
            const server = yield* start({ consumeK })
            const replies = yield* Effect.forEach(
              Array.from({ length: 100 }, (_, i) => i),
              (i) => server.call("Append", { item: `item ${i}` }, { timeout: "1 minute" }),
              { concurrency: "unbounded" }
            )
            assert.deepStrictEqual([...replies].sort((a, b) => a - b), Array.from({ length: 100 }, (_, i) => i + 1))
            const items = yield* server.call("Items")
            replies.forEach((at, i) => assert.strictEqual(items[at - 1], `item ${i}`))
          })
        )
        live(
          "a handler's declared error fails the call, changes nothing and does not block the queue",
          Effect.gen(function*() {
            const server = yield* start({ consumeK })
            const error = yield* Effect.flip(server.call("Append", { item: "refused" }))
            assert.strictEqual(error._tag, "Refused")
            assert.strictEqual(yield* server.call("Append", { item: "next" }), 1)
          })
        )
        live(
          "the state outlives the handle",
          Effect.gen(function*() {
            yield* Effect.scoped(
              Effect.flatMap(start({ consumeK }), (server) => server.call("Append", { item: "kept" }))
            )
            const again = yield* start({ consumeK })
            assert.deepStrictEqual(yield* again.call("Items"), ["kept"])
          })
        )
        live(
          "a crashing message is retried until it succeeds, and earlier and later messages are not lost",
          Effect.gen(function*() {
            const server = yield* start({ consumeK })
            const poison = yield* Effect.forkChild(
              Effect.andThen(
                server.castAll([["Record", { item: "before" }], ["Record", { item: "also before" }]]),
                server.call("Poison", { until: 3 })
              )
            )
            assert.strictEqual(yield* Fiber.join(poison), 3)
            assert.strictEqual(yield* server.call("Append", { item: "after" }), 4)
            assert.deepStrictEqual(yield* server.call("Items"), ["before", "also before", "poison 3", "after"])
          })
        )
        live(
          "a handler that awaits an external effect crashes once, and does not exhaust the restart schedule",
          Effect.gen(function*() {
            const crashes: Array<string> = []
            const server = yield* start({ consumeK, restart: Schedule.recurs(1) }).pipe(
              Effect.provide(
                Logger.layer([
                  Logger.make(({ cause }) =>
                    void crashes.push(...cause.reasons.map((reason: any) => String(reason.defect?._tag)))
                  )
                ])
              )
            )
            const error = yield* Effect.flip(server.call("Impure"))
            assert.strictEqual(error._tag, "CallTimeout")
            assert.deepStrictEqual(crashes, ["ImpureHandler"])
          })
        )
        live(
          "a reply that does not match its schema fails the call, and commits nothing",
          Effect.gen(function*() {
            const server = yield* start({ consumeK })
            const error = yield* Effect.flip(server.call("WrongReply"))
            assert.strictEqual(error._tag, "DeadLettered")
            assert.include(error.message, "WrongReply")
            assert.deepStrictEqual(yield* server.call("Items"), [])
          })
        )
        live(
          "a call without a reply fails with CallTimeout",
          Effect.gen(function*() {
            const server = yield* start({ consumeK })
            const error = yield* Effect.flip(server.call("Silent", undefined, { timeout: "20 millis" }))
            assert.strictEqual(error._tag, "CallTimeout")
            assert.strictEqual(yield* server.call("Append", { item: "next" }), 1)
          })
        )
        live.startedOnly("a hosted server is evicted instead of ending")(
          "a stop outcome stops the handle after its commit, and the server remains stored",
          Effect.gen(function*() {
            const server = yield* start({ consumeK })
            const error = yield* Effect.flip(server.call("Stop"))
            assert.strictEqual(error._tag, "ServerStopped")
            assert.strictEqual((yield* Effect.flip(server.call("Items")))._tag, "ServerStopped")
            const again = yield* start({ consumeK })
            assert.deepStrictEqual(yield* again.call("Items"), ["left"])
          })
        )
        live(
          "a cast from a handler to its own server is handled once, after the current message",
          Effect.gen(function*() {
            const server = yield* start({ consumeK })
            yield* server.call("Forward", { item: "forwarded" })
            assert.strictEqual(yield* server.call("Append", { item: "next" }), 2)
            assert.deepStrictEqual(yield* server.call("Items"), ["forwarded", "next"])
          })
        )
        live(
          "actions run once per commit, after the commit, with the committed state",
          Effect.gen(function*() {
            const actionLog: Array<readonly [string, number]> = []
            const done = yield* Deferred.make<void>()
            const server = yield* start({
              consumeK,
              onAction: (item: string, state: { readonly items: ReadonlyArray<string> }) => {
                actionLog.push([item, state.items.length])
                if (item === "c") Deferred.doneUnsafe(done, Exit.void)
              }
            })
            for (const item of ["a", "crash action", "halt", "b", "c"]) yield* server.call("Append", { item })
            yield* Deferred.await(done)
            assert.deepStrictEqual(actionLog, [["a", 1], ["b", 4], ["c", 5]])
          })
        )
      })
    }

    live(
      "the handler of an inline call runs once when there is no conflict",
      Effect.gen(function*() {
        const runs: Array<string> = []
        const server = yield* start({ runs: (item) => void runs.push(item) })
        yield* Effect.forEach(["a", "b", "c"], (item) => server.call("Append", { item }), { concurrency: "unbounded" })
        assert.deepStrictEqual(runs.sort(), ["a", "b", "c"])
      })
    )
    live(
      "priority and info messages bypass the queue of a server that does not consume",
      Effect.gen(function*() {
        const server = yield* start({ consume: false })
        yield* server.cast("Record", { item: "waits" })
        yield* server.info("Note", { item: "noted" })
        yield* server.priorityCast("Record", { item: "urgent" })
        assert.deepStrictEqual(yield* server.priorityCall("Items"), ["noted", "urgent"])
        assert.strictEqual(yield* server.queueLength, 1)
        const crashed = yield* Effect.flip(server.priorityCall("Poison", { until: 2 }))
        assert.strictEqual(crashed._tag, "HandlerCrashed")
        yield* start()
        assert.strictEqual(yield* server.call("Append", { item: "called" }), 4)
        assert.deepStrictEqual(yield* server.priorityCall("Items"), ["noted", "urgent", "waits", "called"])
      })
    )
    live(
      "a client can call, cast and read the state without a behaviour",
      Effect.gen(function*() {
        const client = yield* Ledger.client()
        assert.strictEqual(yield* client.state, undefined)
        yield* client.cast("Record", { item: "early" })
        yield* start()
        assert.strictEqual(yield* client.call("Append", { item: "late" }), 2)
        assert.deepStrictEqual(yield* client.state, { items: ["early", "late"] })
      })
    )
    live(
      "two handles of one server share the work and lose no messages",
      Effect.gen(function*() {
        const one = yield* start()
        const two = yield* start({ consumeK: 5 })
        const items = Array.from({ length: 60 }, (_, i) => `item ${i}`)
        yield* Effect.forEach(items, (item, i) => (i % 2 ? one : two).call("Append", { item }), { concurrency: 10 })
        const stored = yield* one.call("Items")
        assert.deepStrictEqual([...stored].sort(), [...items].sort())
      })
    )
    live(
      "a caller in another tenant layer receives its reply through the store",
      Effect.gen(function*() {
        yield* start()
        const { path } = yield* CurrentTenant
        const replies = yield* Effect.gen(function*() {
          const client = yield* Ledger.client()
          return yield* Effect.forEach(["a", "b", "c"], (item) => client.call("Append", { item }), {
            concurrency: "unbounded"
          })
        }).pipe(Effect.provide(Layer.fresh(Tenant.layer(path))))
        assert.deepStrictEqual([...replies].sort(), [1, 2, 3])
      })
    )
    live(
      "the result of init is ignored for an existing server, unless reset is set",
      Effect.gen(function*() {
        yield* Effect.scoped(Effect.flatMap(start(), (server) => server.call("Append", { item: "old" })))
        const stored = yield* Effect.scoped(Effect.flatMap(start(), (server) => server.call("Items")))
        assert.deepStrictEqual(stored, ["old"])
        const reset = yield* start({ reset: true })
        assert.deepStrictEqual(yield* reset.call("Items"), [])
      })
    )
    live(
      "a failing init fails start with its error and stores nothing",
      Effect.gen(function*() {
        class Broken extends DgenServer.Service<Broken>()("Broken", { state: Schema.Int, messages: {} }) {}
        const failing = Broken.behaviour({ init: Effect.fail("no state" as const), handlers: {} })
        assert.strictEqual(yield* Effect.flip(Broken.start(failing, { tuid: ["broken"] })), "no state")
        const client = yield* Broken.client({ tuid: ["broken"] })
        assert.strictEqual(yield* client.state, undefined)
      })
    )
    live(
      "stop fails waiting calls, and casts stay queued for the next start",
      Effect.gen(function*() {
        const server = yield* start({ consume: false })
        const waiting = yield* Effect.forkChild(Effect.flip(server.call("Append", { item: "waits" })))
        yield* until(server.queueLength, (length) => length === 1)
        yield* server.stop("enough")
        assert.strictEqual((yield* Fiber.join(waiting))._tag, "ServerStopped")
        yield* server.cast("Record", { item: "cast" })
        const again = yield* start()
        assert.strictEqual(yield* again.call("Append", { item: "last" }), 3)
      })
    )
    live(
      "closing the scope fails the handle's waiting calls with ServerStopped",
      Effect.gen(function*() {
        const scope = yield* Scope.fork(yield* Effect.scope)
        const server = yield* start({ consume: false }).pipe(Effect.provideService(Scope.Scope, scope))
        const waiting = yield* Effect.forkChild(Effect.flip(server.call("Append", { item: "waits" })))
        yield* until(server.queueLength, (length) => length === 1)
        yield* Scope.close(scope, Exit.void)
        assert.strictEqual((yield* Fiber.join(waiting))._tag, "ServerStopped")
      })
    )

    describe("invalid input", () => {
      const nothingWritten = Effect.gen(function*() {
        const client = yield* Ledger.client()
        assert.strictEqual(yield* client.queueLength, 0)
      })
      live(
        "an invalid payload fails with the server, message and field, and nothing is sent",
        Effect.gen(function*() {
          const server = untyped(yield* start({ consume: false }))
          for (const payload of [{ item: 7 }, {}, { itm: "a" }, undefined, "text"]) {
            const error = yield* Effect.flip(server.cast("Record", payload))
            assert.strictEqual(error._tag, "InvalidPayload")
            assert.strictEqual(error.server, "Ledger")
            assert.strictEqual(error.tag, "Record")
          }
          const wrong = yield* Effect.flip(server.cast("Record", { item: 7 }))
          assert.strictEqual(wrong.field, "item")
          const all = yield* Effect.flip(server.castAll([["Record", { item: "fine" }], ["Record", { item: 7 }]]))
          assert.strictEqual(all._tag, "InvalidPayload")
          yield* nothingWritten
        })
      )
      live(
        "an unknown message, or a message of the wrong kind, fails with InvalidOption",
        Effect.gen(function*() {
          const server = untyped(yield* start({ consume: false }))
          for (
            const run of [
              server.cast("Append", { item: "a" }),
              server.call("Record", { item: "a" }),
              server.cast("Nope"),
              server.info("Record", { item: "a" })
            ]
          ) {
            assert.deepInclude(yield* Effect.flip(run), { _tag: "InvalidOption", option: "tag" })
          }
          yield* nothingWritten
        })
      )
      live.slow(
        "an oversized payload fails with PayloadTooLarge",
        Effect.gen(function*() {
          const server = yield* start({ consume: false })
          const error = yield* Effect.flip(server.cast("Record", { item: "x".repeat(6_000_000) }))
          assert.strictEqual(error._tag, "PayloadTooLarge")
          // Each message fits on its own, but together they exceed the transaction limit.
          const large = ["Record", { item: "x".repeat(3_000_000) }] as const
          for (
            const messages of [
              [large, large, large, large],
              Array.from({ length: 30_000 }, () => ["Record", { item: "x" }] as const)
            ]
          ) {
            const combined = yield* Effect.flip(server.castAll(messages))
            assert.strictEqual(combined._tag, "PayloadTooLarge")
            assert.strictEqual(
              yield* Effect.flip(Tenant.transact(Ledger.castAllTx(messages))).pipe(Effect.map((e) => e._tag)),
              "PayloadTooLarge"
            )
          }
          yield* nothingWritten
        })
      )
      live(
        "invalid options fail with InvalidOption, and invalid tuids with InvalidTuid",
        Effect.gen(function*() {
          for (const options of [{ consumeK: 0 }, { consumeK: 1.5 }, { consumeK: 5_000 }, { cache: "yes" }]) {
            const error: any = yield* Effect.flip(start(options as any))
            assert.strictEqual(error._tag, "InvalidOption")
            assert.strictEqual(error.option, Object.keys(options)[0])
          }
          for (const tuid of [[], [{}], ["\ud800"], "text"]) {
            const error: any = yield* Effect.flip(start({ tuid } as any))
            assert.strictEqual(error._tag, "InvalidTuid")
          }
          const server = yield* start()
          for (const timeout of [0, -1, "soon", "25 hours"] as any) {
            assert.strictEqual((yield* Effect.flip(server.call("Items", undefined, { timeout })))._tag, "InvalidOption")
          }
        })
      )
      live(
        "a second definition with the same name is rejected within one tenant layer",
        Effect.gen(function*() {
          yield* start()
          class Other extends DgenServer.Service<Other>()("Ledger", { state: Schema.Int, messages: {} }) {}
          const error = yield* Effect.flip(
            Other.start(Other.behaviour({ init: Effect.succeed(1), handlers: {} }), { tuid: ["other"] })
          )
          assert.deepInclude(error, { _tag: "InvalidOption", server: "Ledger", option: "name" })
        })
      )
    })

    live(
      "servers whose tuids share a prefix are isolated from each other and from application keys",
      Effect.gen(function*() {
        const outer = yield* start({ tuid: ["cart"] } as any)
        const inner = yield* start({ tuid: ["cart", 1] } as any)
        yield* Tenant.transact(Transaction.set(["s", ["cart"], "header"], new Uint8Array(3)))
        yield* outer.call("Append", { item: "outer" })
        yield* inner.call("Append", { item: "inner" })
        assert.deepStrictEqual(yield* outer.call("Items"), ["outer"])
        assert.deepStrictEqual(yield* inner.call("Items"), ["inner"])
      })
    )
  })
})
