/** Tests spikes in which the store is fast, and the bottleneck is the code that each caller runs after its call. */
import { assert, it } from "@effect/vitest"
import { Clock, Effect, Fiber, Layer, Logger, Schema, type Scope } from "effect"
import { type Backend, DgenServer, Tenant } from "effect-dgen"
import { makeProcess } from "../../../support/computingProcess.ts"
import { memoryWithCommitHook } from "../../../support/driver.ts"
import { withVirtualTime } from "../../../support/virtualTime.ts"
import { burst, outcomeOf, type Request } from "../traffic.ts"

const RENDER_MILLIS = 50
const CAPACITY = 1_000 / RENDER_MILLIS
const SERVERS = 3

class Cart extends DgenServer.Service<Cart>()("Cart", {
  hosted: true,
  state: Schema.Array(Schema.Int),
  messages: { Add: DgenServer.call({ payload: Schema.Int }) }
}) {}

class Till extends DgenServer.Service<Till>()("Till", { state: Schema.Int, messages: { Open: DgenServer.call() } }) {}

const Host = Cart.layerHost(Cart.behaviour({
  init: Effect.succeed([]),
  handlers: { Add: (id, ids) => DgenServer.reply(undefined, [...ids, id]) }
}))

const cart = (id: number) => Cart.client({ tuid: [id % SERVERS] })
const add = (id: number) => Effect.flatMap(cart(id), (client) => client.call("Add", id))

type Services = Backend.Backend | Tenant.Tenant | Scope.Scope

/** `render` computes for `RENDER_MILLIS`. */
const test = (
  title: string,
  body: (render: Effect.Effect<void>, logs: ReadonlyArray<string>) => Effect.gen.Return<void, unknown, Services>
) =>
  it.live(title, () =>
    withVirtualTime(Effect.gen(function*() {
      const { clock, compute } = makeProcess(yield* Clock.Clock, RENDER_MILLIS)
      const logs: Array<string> = []
      yield* Effect.gen(() => body(Effect.sync(compute), logs)).pipe(
        Effect.scoped,
        Effect.provide(Layer.provideMerge(Host, Tenant.layer(["shop"]))),
        Effect.provide(memoryWithCommitHook((_, commit) => Effect.delay(commit, 1))),
        Effect.provide(Logger.layer([Logger.make(({ message }) => logs.push(String(message)))])),
        Effect.provideService(Clock.Clock, clock)
      )
    })))

/** Starts requests at a fixed rate. As on sockets, they pile up while the process computes. Returns their outcomes. */
const arrive = Effect.fnUntraced(function*(perSecond: number, seconds: number, request: Request<Services>) {
  const startMillis = yield* Clock.currentTimeMillis
  const fibers = []
  for (let index = 0; index < perSecond * seconds; index++) {
    const waitMillis = startMillis + 1_000 * index / perSecond - (yield* Clock.currentTimeMillis)
    if (waitMillis > 0) yield* Effect.sleep(waitMillis)
    fibers.push(yield* Effect.forkChild(request(index), { startImmediately: true }))
  }
  const outcomes = (yield* Fiber.awaitAll(fibers)).map(outcomeOf)
  return { outcomes, recoveryMillis: (yield* Clock.currentTimeMillis) - startMillis - 1_000 * seconds }
})

for (const route of ["inline", "queued"]) {
  test(`a spike of ${route} calls whose callers compute is shed, and no call times out`, function*(render, logs) {
    // Another tenant layer does not have the handlers, so its calls go through the queues.
    const caller = yield* route === "inline" ? Effect.context() : Layer.build(Layer.fresh(Tenant.layer(["shop"])))
    const request = (id: number) => Effect.andThen(Effect.provide(add(id), caller), render)
    const { outcomes, recoveryMillis } = yield* arrive(3 * CAPACITY, 8, request)

    assert.sameMembers([...new Set(outcomes)], ["answered", "Overloaded"])
    assert.isBelow(recoveryMillis, 6_000)
    assert.isTrue(logs.some((line) => line.includes("overloaded")), logs.join("\n"))
    const answered = outcomes.flatMap((outcome, id) => outcome === "answered" ? [id] : [])
    assert.isAtLeast(answered.length, 8 * CAPACITY)
    // Exactly the answered calls were handled, and in order.
    for (let server = 0; server < SERVERS; server++) {
      assert.deepStrictEqual(yield* (yield* cart(server)).state, answered.filter((id) => id % SERVERS === server))
    }
    assert.deepStrictEqual(yield* burst(10, request), { answered: 10 })
  })
}

test("below the capacity, no call is rejected although its caller computes", function*(render) {
  const { outcomes } = yield* arrive(0.8 * CAPACITY, 4, (id) => Effect.andThen(add(id), render))
  assert.sameMembers([...new Set(outcomes)], ["answered"])
})

/** Returns when answered callers have waited for 300 ms, and will compute for more than three further seconds. */
const makeCallersLate = (render: Effect.Effect<void>) =>
  Effect.andThen(Effect.forkChild(burst(80, (id) => Effect.andThen(add(SERVERS * id), render))), Effect.sleep(400))

test(
  "a call behind late callers is rejected after half of its timeout, and a patient one is answered",
  function*(render) {
    const client = yield* cart(1)
    yield* makeCallersLate(render)
    const calls = [client.call("Add", 1), client.call("Add", 4, { timeout: "1 minute" })]
    const exits = yield* Effect.forEach(calls, Effect.exit, { concurrency: "unbounded" })
    assert.deepStrictEqual(exits.map(outcomeOf), ["Overloaded", "answered"])
    assert.deepStrictEqual(yield* client.state, [4])
  }
)

test(
  "a call behind late callers is not sent if it is interrupted, and does not hold up later calls",
  function*(render) {
    const client = yield* cart(1)
    yield* makeCallersLate(render)
    yield* Effect.timeoutOption(client.call("Add", 1), 100)
    yield* Effect.delay(client.call("Add", 4), "10 seconds")
    assert.deepStrictEqual(yield* client.state, [4])
  }
)

test("a call behind late callers fails when its handle stops", function*(render) {
  const handlers = { Open: (_: unknown, count: number) => DgenServer.reply(undefined, count + 1) }
  const till = yield* Till.start(Till.behaviour({ init: Effect.succeed(0), handlers }), { tuid: [0] })
  yield* makeCallersLate(render)
  const call = yield* Effect.forkChild(till.call("Open"), { startImmediately: true })
  yield* till.stop()
  assert.strictEqual(outcomeOf(yield* Fiber.await(call)), "ServerStopped")
})
