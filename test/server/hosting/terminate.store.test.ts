/** Tests `DgenServer.terminate`: which rows are deleted, which messages remain, and which callers are notified. */
import { assert, describe } from "@effect/vitest"
import { Effect, Fiber, Latch, Layer, Schema } from "effect"
import { DgenServer } from "effect-dgen"
import { IndexKeys, ReadyMarkers, ServerList } from "../../../src/internal/queue/readyIndex.ts"
import { Alarms, Expiries } from "../../../src/internal/server/storage/rows/alarmIndex.ts"
import { CurrentTenant } from "../../../src/internal/store/tenant/service.ts"
import { storeSuite } from "../../support/storeSuite.ts"
import { failureOf, inTenant, makeTests, otherTenantLayer, rowsUnder, scan, until, waitingCalls } from "../support.ts"

const messages = {
  Add: DgenServer.cast({ payload: { item: Schema.String } }),
  Send: DgenServer.call({ success: Schema.Array(Schema.String) }),
  Drop: DgenServer.cast(),
  Wait: DgenServer.call({ success: Schema.String }),
  Pay: DgenServer.call({ success: Schema.String, locks: true }),
  Quit: DgenServer.info(),
  Items: DgenServer.call({ success: Schema.Array(Schema.String) })
}
const state = Schema.Struct({ items: Schema.Array(Schema.String) })

class Order extends DgenServer.Service<Order>()("Order", {
  state,
  messages,
  actions: { Print: { items: Schema.Array(Schema.String) } },
  hosted: true
}) {}

class Started
  extends DgenServer.Service<Started>()("Started", { state, messages: { Send: messages.Send, Add: messages.Add } })
{}

const printed: Array<unknown> = []

const behaviour = Order.behaviour({
  init: Effect.succeed({ items: [] }),
  handlers: {
    Add: ({ item }, order) => DgenServer.noReply({ items: [...order.items, item] }),
    Send: (_, order) =>
      Effect.as(
        Order.castLaterSelfTx("Drop", { delay: "1 hour" }),
        DgenServer.reply(order.items, DgenServer.terminate, [Order.action("Print", { items: order.items })])
      ),
    Drop: () => DgenServer.noReply(DgenServer.terminate),
    Wait: (_, order) => DgenServer.noReply({ items: [...order.items, "waits"] }),
    Pay: (_, order) => DgenServer.lock(order),
    Quit: () => DgenServer.noReply(DgenServer.terminate),
    Items: (_, order) => DgenServer.reply(order.items, order)
  }
})

const tuid = ["order", 7]

const host = (pay: Effect.Effect<void> = Effect.void) =>
  Layer.build(Layer.fresh(
    Order.layerHost(behaviour, { lockTimeout: "1 minute" }).pipe(
      Layer.provide(Order.layerLocked({ Pay: () => Effect.as(pay, DgenServer.reply("paid", DgenServer.terminate)) })),
      Layer.provide(
        Order.layerActions({ Print: (payload, { state }) => Effect.sync(() => void printed.push([payload, state])) })
      )
    )
  ))

const indexes = Effect.flatMap(CurrentTenant, ({ prefix }) => {
  const indexes = new IndexKeys(prefix, "Order")
  const tables = [ServerList, Alarms, Expiries, ReadyMarkers]
  return Effect.map(
    Effect.forEach(tables, (table) => rowsUnder(table.prefixOf(indexes))),
    ([list, alarms, expiries, ready]) => [list!.length, alarms!.length + expiries!.length, ready!.length]
  )
})

storeSuite((name, backend) => {
  const test = makeTests(backend, "terminate")

  describe(`${name}: server termination`, () => {
    test(
      "a terminating handler replies, runs its actions with the last state, and leaves no index entry",
      Effect.gen(function*() {
        yield* host()
        printed.length = 0
        const order = yield* Order.client({ tuid })
        yield* order.cast("Add", { item: "ink" })
        assert.deepStrictEqual(yield* order.call("Send"), ["ink"])
        yield* until(indexes, (rows) => rows.every((count) => count === 0))
        assert.isUndefined(yield* order.state)
        assert.deepStrictEqual(yield* scan(tuid), [])
        yield* until(Effect.sync(() => printed.length), (count) => count === 1)
        assert.deepStrictEqual(printed, [[{ items: ["ink"] }, { items: ["ink"] }]])
      })
    )

    test(
      "the next message after a termination starts a new incarnation, in the same batch or a later batch",
      Effect.gen(function*() {
        const order = yield* Order.client({ tuid })
        yield* order.castAll([["Add", { item: "old" }], ["Drop"], ["Add", { item: "new" }]])
        yield* host()
        yield* until(order.state, (current) => current?.items.includes("new") === true)
        assert.deepStrictEqual(yield* order.call("Items"), ["new"])
        yield* order.call("Send")
        assert.deepStrictEqual(yield* order.call("Items"), [])
      })
    )

    test(
      "termination fails the calls that await a deferred reply with ServerKilled",
      Effect.gen(function*() {
        yield* host()
        const order = yield* Order.client({ tuid })
        const otherTenant = yield* otherTenantLayer
        const wait = inTenant(otherTenant)(Effect.flatMap(Order.client({ tuid }), (client) => client.call("Wait")))
        const localCall = yield* Effect.forkChild(order.call("Wait"))
        const remoteCall = yield* Effect.forkChild(wait)
        yield* until(order.state, (current) => current?.items.length === 2)
        yield* order.cast("Drop")
        assert.strictEqual((yield* failureOf(localCall))._tag, "ServerKilled")
        assert.strictEqual((yield* failureOf(remoteCall))._tag, "ServerKilled")
        assert.deepStrictEqual(yield* waitingCalls(tuid), [])
      })
    )

    test(
      "a locked handler can terminate its server",
      Effect.gen(function*() {
        yield* host()
        const order = yield* Order.client({ tuid })
        yield* order.cast("Add", { item: "ink" })
        assert.strictEqual(yield* order.call("Pay"), "paid")
        yield* until(indexes, (rows) => rows.every((count) => count === 0))
        assert.isUndefined(yield* order.state)
      })
    )

    test(
      "an out-of-band message cannot terminate a locked server",
      Effect.gen(function*() {
        const release = yield* Latch.make(false)
        const context = yield* host(release.await)
        const order = yield* Order.client({ tuid })
        const payment = yield* Effect.forkChild(order.call("Pay"))
        yield* until(order.locked, (isLocked) => isLocked)
        const outOfBand = yield* Effect.provideContext(Order.hosted({ tuid }), context)
        assert.strictEqual((yield* Effect.flip(outOfBand.info("Quit")))._tag, "Locked")
        yield* release.open
        assert.strictEqual(yield* Fiber.join(payment), "paid")
        yield* outOfBand.priorityCast("Add", { item: "ink" })
        yield* outOfBand.info("Quit")
        assert.isUndefined(yield* order.state)
      })
    )

    test(
      "terminating a started server stops its handle, and the next start creates the server again",
      Effect.gen(function*() {
        const started = Started.behaviour({
          init: Effect.succeed({ items: ["first"] }),
          handlers: {
            Add: ({ item }, current) => DgenServer.noReply({ items: [...current.items, item] }),
            Send: (_, current) => DgenServer.reply(current.items, DgenServer.terminate)
          }
        })
        const firstHandle = yield* Started.start(started, { tuid: ["started"] })
        assert.deepStrictEqual(yield* firstHandle.call("Send"), ["first"])
        assert.strictEqual((yield* Effect.flip(firstHandle.call("Send")))._tag, "ServerKilled")
        const secondHandle = yield* Started.start(started, { tuid: ["started"] })
        assert.deepStrictEqual(yield* secondHandle.call("Send"), ["first"])
      })
    )
  })
})
