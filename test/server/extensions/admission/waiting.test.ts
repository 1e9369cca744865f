/** Tests that a call does not keep waiting for admission after its handle or layer has closed, nor for work that is stuck. */
import { assert } from "@effect/vitest"
import { Effect, Exit, Fiber, Layer, Schema, Scope } from "effect"
import { Admin, DgenServer, Jobs, Tenant, Transaction } from "effect-dgen"
import { burst } from "../../../system/simulation/traffic.ts"
import { test } from "./support.ts"

const shape = { state: Schema.Int, messages: { Buy: DgenServer.call() } }

class Shop extends DgenServer.Service<Shop>()("Shop", shape) {}
class Cart extends DgenServer.Service<Cart>()("Cart", { ...shape, hosted: true }) {}

const behaviour = {
  init: Effect.succeed(0),
  handlers: { Buy: (_: unknown, n: number) => DgenServer.reply(undefined, n + 1) }
}

test("the calls that wait fail when their handle stops", function*() {
  const tenant = yield* Layer.build(Tenant.layer(["shop"]))
  const shop = yield* Effect.provide(Shop.start(Shop.behaviour(behaviour), { tuid: [0], consume: false }), tenant)
  const calls = yield* Effect.forkChild(burst(300, () => shop.call("Buy")))
  yield* Effect.delay(shop.stop(), 100)
  assert.deepStrictEqual(yield* Fiber.join(calls), { ServerStopped: 300 })
})

test("the calls that wait fail when their tenant layer closes", function*() {
  const scope = yield* Scope.fork(yield* Effect.scope)
  const tenant = yield* Layer.buildWithScope(Tenant.layer(["shop"]), scope)
  const shop = yield* Effect.provide(Shop.client({ tuid: [0] }), tenant)
  const calls = yield* Effect.forkChild(burst(300, () => shop.call("Buy")))
  yield* Effect.delay(Scope.close(scope, Exit.void), 100)
  assert.deepStrictEqual(yield* Effect.timeout(Fiber.join(calls), 100), { ServerStopped: 128, BackendError: 172 })
})

test("tenants whose commits are blocked keep no call or transaction of another tenant out", function*(latch) {
  const open = Effect.fnUntraced(function*(name: string) {
    const host = Cart.layerHost(Cart.behaviour(behaviour))
    const tenant = yield* Layer.build(Layer.provideMerge(host, Tenant.layer([name])))
    const call = (id: number) => Effect.flatMap(Cart.client({ tuid: [name, id] }), (cart) => cart.call("Buy"))
    const write = (id: number) => Tenant.transact(Transaction.set([name, id], Uint8Array.of(1)))
    return Effect.provide(burst(300, (id) => id % 2 === 0 ? call(id) : write(id)), tenant)
  })
  const [first, second, healthy] = yield* Effect.all([open("blocked 1"), open("blocked 2"), open("healthy")])
  yield* Effect.all([latch.close, Effect.forkChild(first), Effect.forkChild(second), Effect.sleep(100)])
  assert.deepStrictEqual(yield* Effect.timeout(healthy, "1 second"), { answered: 300 })
})

const shop = Layer.provideMerge(Cart.layerHost(Cart.behaviour(behaviour)), Tenant.layer(["shop"]))

const buy = (name: string) => Effect.flatMap(Cart.client({ tuid: [name] }), (cart) => cart.call("Buy"))

const write = (name: string) => Tenant.transact(Transaction.set([name], Uint8Array.of(1)))

test(
  "a call that a busy process admits after the end of its wait is rejected, and not handled",
  function*(latch, compute) {
    const cart = yield* Effect.provide(Cart.client({ tuid: ["blocked"] }), yield* Layer.build(shop))
    yield* latch.close
    const calls = yield* Effect.forkChild(burst(300, () => cart.call("Buy")))
    yield* Effect.sleep(100)
    compute(3_000)
    yield* latch.open
    const { answered, ...failed } = yield* Fiber.join(calls)
    assert.hasAllKeys(failed, ["Overloaded"])
    assert.strictEqual(yield* Effect.delay(cart.state, "1 minute"), answered)
  }
)

type Work = Effect.Effect<unknown, unknown, Tenant.Tenant>

const sleeping = Tenant.transact(Effect.sleep("3 seconds"))

/** Work that is stuck, and other work of the same tenant that must not wait for it. */
const NEIGHBOURS: Record<string, readonly [stuck: Work, other: Work]> = {
  "blocked transactions keep no health check out": [write("blocked"), Tenant.ping],
  "blocked transactions keep no call out": [write("blocked"), buy("other")],
  "transactions that sleep keep no other transaction out": [sleeping, write("other")],
  "the calls to a blocked server keep no call to another server out": [buy("blocked"), buy("other")]
}

for (const [title, [stuck, other]] of Object.entries(NEIGHBOURS)) {
  test(title, function*(latch) {
    const tenant = yield* Layer.build(shop)
    if (stuck !== sleeping) yield* latch.close
    yield* Effect.andThen(Effect.forkChild(Effect.provide(burst(300, () => stuck), tenant)), Effect.sleep(100))
    assert.deepStrictEqual(yield* Effect.timeout(Effect.provide(burst(1, () => other), tenant), 500), { answered: 1 })
  })
}

for (const [name, servers] of Object.entries({ "one server": 1, "many servers": 300 })) {
  test(`a job's calls to ${name} wait throughout a pause, and keep out no other tenant`, function*() {
    const Orders = Jobs.make("orders", { data: Schema.Int, maxAttempts: 1 })
    const open = (path: string) =>
      Layer.build(Layer.provideMerge(Cart.layerHost(Cart.behaviour(behaviour)), Tenant.layer([path])))
    const buy = (n: number) => Effect.flatMap(Cart.client({ tuid: [n % servers] }), (cart) => cart.call("Buy"))
    const buyAll = Effect.forEach([...Array(300).keys()], buy, { concurrency: "unbounded", discard: true })
    const [paused, other] = [yield* open("paused"), yield* open("other")]
    const worker = Orders.layerWorker(() => Effect.andThen(Tenant.transact(Admin.tenants.pause()), buyAll))
    yield* Effect.provide(Effect.andThen(Layer.build(worker), Tenant.transact(Orders.add(1, 0))), paused)
    yield* Effect.provide(Effect.delay(buyAll, "10 seconds"), other)
    yield* Effect.provide(Tenant.transact(Admin.tenants.resume()), paused)
    assert.strictEqual((yield* Effect.provide(Orders.awaitEnd(1), paused)).state, "finished")
  })
}
