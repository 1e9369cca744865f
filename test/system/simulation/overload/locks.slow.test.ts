/** Tests bursts and streams of calls to a server whose locked handler handles one call at a time. */
import { assert } from "@effect/vitest"
import { Effect, Fiber, Layer, Schema } from "effect"
import { DgenServer } from "effect-dgen"
import { LimitedStore } from "../limitedStore.ts"
import { burst, type Counts, offer } from "../traffic.ts"
import { assertAllAnswered, client as hosted, type Fleet, gateIf, runIn, test } from "./fleet.ts"

class Till extends DgenServer.Service<Till>()("Till", {
  hosted: true,
  state: Schema.Int,
  messages: {
    /** Holds the lock for the milliseconds in its payload. */
    Pay: DgenServer.call({ payload: Schema.Int, locks: true }),
    Look: DgenServer.call()
  }
}) {}

const behaviour = Till.behaviour({
  init: Effect.succeed(0),
  handlers: { Pay: (_, paid) => DgenServer.lock(paid), Look: (_, paid) => DgenServer.reply(undefined, paid) }
})

const host = Till.layerHost(behaviour, { lockTimeout: "1 minute" }).pipe(
  Layer.provide(Till.layerLocked({
    Pay: (millis, paid) => Effect.as(Effect.sleep(millis), DgenServer.reply(undefined, paid + 1))
  }))
)

const client = Till.client({ tuid: [0] })

/** Starts a host and further processes that only call. Without any, the host's process calls. */
const start = Effect.fnUntraced(function*(fleet: Fleet, callerCount: number) {
  Object.assign(fleet.store, { keysPerSecond: Infinity, roundTripMillis: 1 })
  const hosting = yield* fleet.spawn(host)
  const others = yield* Effect.replicateEffect(fleet.spawn(Layer.empty), callerCount)
  const callers = callerCount === 0 ? [hosting] : others
  yield* Effect.sleep("2 seconds")
  const use = <A, E>(index: number, request: (till: Effect.Success<typeof client>) => Effect.Effect<A, E>) =>
    runIn(callers[index % callers.length]!.context, Effect.flatMap(client, request))
  return {
    pay: (millis: number, options: { readonly timeToLive?: number } = {}) => (index: number) =>
      use(index, (till) => till.call("Pay", millis, options)),
    look: (index: number) => use(index, (till) => till.call("Look")),
    /** Waits until the queue is empty, and returns the number of payments whose callers got no answer. */
    countUnanswered: (counts: Counts) =>
      use(0, (till) => Effect.andThen(till.call("Look", { timeout: "1 hour" }), till.state)).pipe(
        Effect.map((paid) => paid! - (counts.answered ?? 0))
      )
  }
})

for (const [place, callerCount] of [["the host's process", 0], ["another process", 1]] as const) {
  test(`most calls of a burst from ${place} at a slow locked handler have no effect`, "gate", function*(fleet) {
    const { countUnanswered, pay } = yield* start(fleet, callerCount)
    const counts = yield* burst(100, pay(500))
    assert.isAtLeast(counts.Overloaded ?? 0, 80)
    assert.isAtLeast(counts.answered!, 8)
    assert.isAtMost(yield* countUnanswered(counts), 5)
  })

  test(`a burst from ${place} at a fast locked handler succeeds`, "gate", function*(fleet) {
    const { pay } = yield* start(fleet, callerCount)
    assertAllAnswered(yield* burst(100, pay(10)))
  })

  for (const millis of [2_000, 6_000]) {
    const title = `at most a third of a stream of calls from ${place} at a lock of ${millis} ms take effect too late`
    test(title, gateIf(millis === 6_000), function*(fleet) {
      const { countUnanswered, pay } = yield* start(fleet, callerCount)
      assert.isAtMost(yield* countUnanswered(yield* Effect.flatten(offer(1, 60, pay(millis)))), 20)
    })
  }
}

for (const [busy, servers, maxReads] of [["store", 500, 13_500], ["host", 100, 4_500]] as const) {
  test(`short locks that overload the ${busy} cause few timeouts and few extra reads`, "gate", function*(fleet) {
    const callerStore = busy === "store" ? fleet.store : new LimitedStore(50_000)
    yield* fleet.start("1+1", callerStore)
    const lock = (id: number) => fleet.run(Effect.flatMap(hosted(id), (server) => server.call("Relay", [])))
    const send = (index: number) => index % 2 === 0 ? lock(index / 2 % servers) : fleet.add(servers)(index)
    const counts = yield* Effect.flatten(offer(400, 10, send))
    assert.isAtMost(counts.CallTimeout ?? 0, 40)
    assert.isAtMost(callerStore.counts.reads, maxReads)
  })
}

test("each calling process sends only a few calls to a slow locked handler", "gate", function*(fleet) {
  const { countUnanswered, pay } = yield* start(fleet, 4)
  const counts = yield* burst(100, pay(500))
  assert.isAtMost(yield* countUnanswered(counts), 4 * 8)
})

test("with a timeToLive, the calls of many processes take no effect after their timeout", "gate", function*(fleet) {
  const { countUnanswered, pay } = yield* start(fleet, 10)
  const counts = yield* burst(100, pay(500, { timeToLive: 4_000 }))
  assert.strictEqual(yield* countUnanswered(counts), 0)
})

test("calls that do not lock use none of the limit of those that may", "gate", function*(fleet) {
  const { context } = yield* fleet.spawn(Layer.empty)
  const till = yield* runIn(context, client)
  const send = (index: number) => index < 100 ? till.call("Look") : till.call("Pay", 0)
  // Without a host, each call that is sent times out.
  assert.deepStrictEqual(yield* runIn(context, burst(110, send)), { CallTimeout: 108, Overloaded: 2 })
})

test("calls that do not lock are answered while a flood of calls waits for the lock", "gate", function*(fleet) {
  const { look, pay } = yield* start(fleet, 1)
  const flood = yield* Effect.forkChild(Effect.flatten(offer(100, 8, pay(500))))
  yield* Effect.sleep("4 seconds")
  assertAllAnswered(yield* Effect.flatten(offer(3, 4, look)))
  assert.isAbove((yield* Fiber.join(flood)).Overloaded!, 500)
})

test("a call that may lock keeps its place among waiting calls that do not", "gate", function*(fleet) {
  const { look, pay } = yield* start(fleet, 1)
  const answered: Array<number> = []
  const send = (index: number) => Effect.map((index === 200 ? pay(0) : look)(index), () => answered.push(index))
  assertAllAnswered(yield* burst(1_000, send))
  assert.closeTo(answered.indexOf(200), 200, 50)
})

test("a locked handler of milliseconds gets as many calls at once as any other", "gate", function*(fleet) {
  const { pay } = yield* start(fleet, 1)
  // A call takes 7 ms with its round trips. So 357 are handled while a call may wait, and 128 more are then queued.
  assertAllAnswered(yield* burst(470, pay(2)))
})
