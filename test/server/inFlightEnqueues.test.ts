/**
 * Tests a consumer with calls from its own handle on a remote store. Timers are frozen, so no timeout can end a wait.
 */
import { assert, describe, it } from "@effect/vitest"
import { Effect, Fiber, Latch, Layer, Schema } from "effect"
import { Backend, DgenServer, MemoryBackend, Tenant } from "effect-dgen"
import { afterEach, beforeEach, vi } from "vitest"
import { InFlightEnqueues } from "../../src/internal/server/client/inFlightEnqueues.ts"
import { itFrozen } from "../support/frozenTime.ts"
import { interruptAtEveryStep } from "../support/interrupting.ts"

beforeEach(() => void vi.useFakeTimers({ toFake: ["setTimeout", "clearTimeout", "Date"] }))
afterEach(() => void vi.useRealTimers())

class Counter extends DgenServer.Service<Counter>()("Counter", {
  state: Schema.Int,
  messages: { Next: DgenServer.call({ success: Schema.Int }) }
}) {}

const counting = Counter.behaviour({
  init: Effect.succeed(0),
  handlers: { Next: (_, count) => DgenServer.reply(count + 1, count + 1) }
})

/** Simulates one round trip to the store. A read takes one, and a commit with mutations takes `COMMIT_ROUND_TRIPS`. */
const roundTrip = Effect.callback<void>((resume) => void setImmediate(() => resume(Effect.void)))
const COMMIT_ROUND_TRIPS = 10

/** Returns a backend that counts watches and reads. Concurrent reads of one transaction count as one. */
const remoteBackend = (memory: Backend.Backend["Service"], sent: { reads: number; watches: number }) => ({
  ...memory,
  commitCanBeUnknown: true,
  begin: Effect.map(memory.begin, (driver): Backend.DriverTransaction => {
    let readsInFlight = 0
    const remoteRead = Effect.fnUntraced(function*<A, E>(read: Effect.Effect<A, E>) {
      if (readsInFlight++ === 0) sent.reads++
      yield* roundTrip
      readsInFlight--
      return yield* read
    })
    return {
      readVersion: driver.readVersion,
      get: (key) => remoteRead(driver.get(key)),
      getRange: (begin, end, options) => remoteRead(driver.getRange(begin, end, options)),
      commit: Effect.fnUntraced(function*(request) {
        sent.watches += request.watches.length
        if (request.mutations.length > 0) yield* Effect.replicateEffect(roundTrip, COMMIT_ROUND_TRIPS)
        return yield* driver.commit(request, () => {})
      }),
      close: () => driver.close()
    }
  })
})

itFrozen("sequential queued calls cost one read each and no watch", function*() {
  const sent = { reads: 0, watches: 0 }
  const store = Layer.effect(Backend.Backend, Effect.map(Backend.Backend, (memory) => remoteBackend(memory, sent)))
  const tenant = yield* Layer.build(
    Layer.provide(Tenant.layer(["enqueues"]), Layer.provide(store, MemoryBackend.layer))
  )
  const counter = yield* Effect.provide(Counter.start(counting, { tuid: ["counter"], consumeK: 10 }), tenant)
  yield* Effect.replicateEffect(counter.call("Next"), 5)
  sent.reads = sent.watches = 0
  const replies = yield* Effect.replicateEffect(counter.call("Next"), 20)
  assert.deepStrictEqual([replies.at(-1), sent], [25, { reads: 20, watches: 0 }])
})

describe("waiting for an in-flight enqueue", () => {
  const caller = { instance: new Uint8Array(16), id: 1, millis: 0 }
  const begin = <E>(effect: Effect.Effect<void, E>) => Effect.forkChild(effect, { startImmediately: true })

  for (const end of ["fails", "takes too long"]) {
    it.live(`the wait for an in-flight enqueue ends and leaves no timer when the enqueue ${end}`, () =>
      Effect.gen(function*() {
        const enqueues = new InFlightEnqueues()
        const fails = yield* Latch.make()
        const push = yield* begin(enqueues.track(caller, Effect.andThen(fails.await, Effect.fail("rejected"))))
        const waiting = yield* begin(enqueues.awaitNext)
        assert.isUndefined(waiting.pollUnsafe())
        if (end === "fails") yield* Effect.andThen(fails.open, Fiber.await(push))
        else vi.advanceTimersByTime(10)
        assert.isDefined(waiting.pollUnsafe())
        assert.strictEqual(vi.getTimerCount(), 0)
      }))
  }

  it.live("a consumer does not wait for an enqueue that was interrupted", () => {
    const enqueues = new InFlightEnqueues()
    return interruptAtEveryStep(enqueues.track(caller, Effect.void), () => {
      enqueues.takeCompleted()
      return Effect.map(begin(enqueues.awaitNext), (waiting) => assert.isDefined(waiting.pollUnsafe()))
    })
  })
})
