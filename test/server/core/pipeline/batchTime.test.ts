/** Tests the time limit of a queued batch, on a clock that only reads and handlers advance. */
import { assert, describe } from "@effect/vitest"
import { Clock, Effect, Layer, Schema } from "effect"
import { Backend, DgenServer, MemoryBackend, Tenant } from "effect-dgen"
import { makeClock } from "../../../../src/internal/base/time/clock.ts"
import { itVirtual } from "../../../support/itVirtual.ts"

class Tally extends DgenServer.Service<Tally>()("Tally", {
  hosted: true,
  state: Schema.Int,
  messages: { Add: DgenServer.cast(), Read: DgenServer.call({ success: Schema.Int }) }
}) {}

const HANDLER_MILLIS = 10

/** Returns the size of the largest batch of a long queue, if each transaction that reads a range takes `readMillis`. */
const largestBatch = Effect.fnUntraced(function*(readMillis: number) {
  const [base, backend] = [yield* Clock.Clock, yield* Backend.Backend]
  let spentMillis = 0
  const clock = makeClock(
    () => base.currentTimeMillisUnsafe() + spentMillis,
    () => base.monotonicTimeNanosUnsafe() + BigInt(spentMillis * 1_000_000),
    (duration) => base.sleep(duration)
  )
  const begin = Effect.map(backend.begin, (driver): Backend.DriverTransaction => {
    let reads = 0
    return {
      readVersion: driver.readVersion,
      get: (key) => driver.get(key),
      getRange: (...args) => (spentMillis += reads++ === 0 ? readMillis : 0, driver.getRange(...args)),
      commit: (...args) => driver.commit(...args),
      close: () => driver.close()
    }
  })
  // The handlers of one batch see the same time.
  const sizes = new Map<number, number>()
  const Host = Tally.layerHost(Tally.behaviour({
    init: Effect.succeed(0),
    handlers: {
      Add: (_, count) =>
        Effect.map(Clock.currentTimeMillis, (time) => {
          sizes.set(time, (sizes.get(time) ?? 0) + 1)
          spentMillis += HANDLER_MILLIS
          return DgenServer.noReply(count + 1)
        }),
      Read: (_, count) => DgenServer.reply(count, count)
    }
  }))
  yield* Effect.gen(function*() {
    const tally = yield* Tally.client({ tuid: ["a"] })
    yield* tally.castAll(Array.from({ length: 100 }, () => ["Add"] as const))
    assert.strictEqual(yield* Effect.provide(tally.call("Read", { timeout: "1 hour" }), Host), 100)
  }).pipe(
    Effect.provide(Layer.provide(Tenant.layer(["batches"]), Layer.succeed(Backend.Backend, { ...backend, begin }))),
    Effect.provideService(Clock.Clock, clock)
  )
  return Math.max(...sizes.values())
}, Effect.provide(MemoryBackend.layer))

describe("the time limit of a batch", () => {
  for (const [readMillis, limitMillis] of [[0, 20], [300, 200]] as const) {
    itVirtual(
      `a queued batch whose reads take ${readMillis} ms starts handlers for ${limitMillis} ms`,
      () => Effect.map(largestBatch(readMillis), (size) => assert.strictEqual(size, limitMillis / HANDLER_MILLIS + 1))
    )
  }
})
