/** Tests `DgenServer.terminate`: which rows are deleted, which messages remain, and which callers are notified. */
import { assert, describe } from "@effect/vitest"
import { Effect, Fiber, Latch, Layer, Schema } from "effect"
import { DgenServer } from "effect-dgen"
import { IndexKeys } from "../../../src/internal/server/storage/readyIndex.ts"
import { CurrentTenant } from "../../../src/internal/tenant/service.ts"
import { otherTenantLayer, failureOf, inTenant, rowsUnder, scan, makeTests, until, waitingCalls } from "../server/support.ts"
import { storeSuite } from "../store.ts"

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

class Lone
  extends DgenServer.Service<Lone>()("Lone", { state, messages: { Send: messages.Send, Add: messages.Add } })
{}

const printed: Array<unknown> = []

const behaviour = Order.behaviour({
  init: Effect.succeed({ items: [] }),
  handlers: {
    Add: ({ item }, order) => DgenServer.noReply({ items: [...order.items, item] }),
    Send: (_, order) =>
      Effect.as(
        Effect.orDie(Order.castLaterSelfTx("Drop", { delay: "1 hour" })),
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
        Order.layerActions({ Print: (payload, order) => Effect.sync(() => void printed.push([payload, order])) })
      )
    )
  ))

const indexes = Effect.flatMap(CurrentTenant, ({ prefix }) => {
  const { list, alarms, ready } = new IndexKeys(prefix, "Order")
  return Effect.map(Effect.all([list, alarms, ready].map(rowsUnder)), (rows) => rows.map((of) => of.length))
})

storeSuite((name, backend) => {
  const test = makeTests(backend, "gone")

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
        const others = yield* otherTenantLayer
        const wait = inTenant(others)(Effect.flatMap(Order.client({ tuid }), (client) => client.call("Wait")))
        const here = yield* Effect.forkChild(order.call("Wait"))
        const there = yield* Effect.forkChild(wait)
        yield* until(order.state, (current) => current?.items.length === 2)
        yield* order.cast("Drop")
        assert.strictEqual((yield* failureOf(here))._tag, "ServerKilled")
        assert.strictEqual((yield* failureOf(there))._tag, "ServerKilled")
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
        const go = yield* Latch.make(false)
        const context = yield* host(go.await)
        const order = yield* Order.client({ tuid })
        const pays = yield* Effect.forkChild(order.call("Pay"))
        yield* until(order.locked, (isLocked) => isLocked)
        const past = yield* Effect.provideContext(Order.hosted({ tuid }), context)
        assert.strictEqual((yield* Effect.flip(past.info("Quit")))._tag, "Locked")
        yield* go.open
        assert.strictEqual(yield* Fiber.join(pays), "paid")
        yield* past.priorityCast("Add", { item: "ink" })
        yield* past.info("Quit")
        assert.isUndefined(yield* order.state)
      })
    )

    test(
      "terminating a started server stops its handle, and the next start creates the server again",
      Effect.gen(function*() {
        const lone = Lone.behaviour({
          init: Effect.succeed({ items: ["first"] }),
          handlers: {
            Add: ({ item }, current) => DgenServer.noReply({ items: [...current.items, item] }),
            Send: (_, current) => DgenServer.reply(current.items, DgenServer.terminate)
          }
        })
        const one = yield* Lone.start(lone, { tuid: ["lone"] })
        assert.deepStrictEqual(yield* one.call("Send"), ["first"])
        assert.strictEqual((yield* Effect.flip(one.call("Send")))._tag, "ServerKilled")
        const two = yield* Lone.start(lone, { tuid: ["lone"] })
        assert.deepStrictEqual(yield* two.call("Send"), ["first"])
      })
    )
  })
})
