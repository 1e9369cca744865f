/** Tests when a sweeper runs its passes, and how it sizes its batches. */
import { assert, describe, it } from "@effect/vitest"
import { Clock, Effect, Layer, Logger } from "effect"
import { BackendError, MemoryBackend, Tenant, Transaction } from "effect-dgen"
import { TestClock } from "effect/testing"
import { CurrentTenant } from "../../../src/internal/store/tenant/service.ts"
import { makeRunBatch, startSweeper, type Sweeper } from "../../../src/internal/store/tenant/sweeper.ts"
import { withVirtualTime } from "../../support/virtualTime.ts"

const services = Layer.merge(Tenant.layer(["sweeper"]).pipe(Layer.provide(MemoryBackend.layer)), Logger.layer([]))

/** Returns the times of the passes within a minute. The nth pass reports the nth due time. */
const passTimes = Effect.fnUntraced(
  function*(
    options: Partial<Sweeper>,
    dueTimes: ReadonlyArray<number>,
    wait: Effect.Effect<void> = TestClock.adjust("1 minute")
  ) {
    const times: Array<number> = []
    const pass = () => Effect.map(Clock.currentTimeMillis, (now) => dueTimes[times.push(now) - 1] ?? Infinity)
    yield* startSweeper(yield* CurrentTenant, { component: "jobs", name: "the sweeper", pass, ...options })
    yield* wait
    return times
  },
  Effect.provide(services)
)

describe("a sweeper", () => {
  it.effect("continues at once with overdue work, and otherwise sleeps until the due time or its least delay", () =>
    Effect.gen(function*() {
      assert.deepStrictEqual(yield* passTimes({ minDelayMillis: 1_000 }, [0, 5_000, 5_001]), [0, 0, 5_000, 6_000])
    }))

  it.effect("keeps its least delay if the next work becomes due during a pass", () =>
    Effect.gen(function*() {
      const times: Array<number> = []
      const pass = Effect.flatMap(
        Clock.currentTimeMillis,
        (now) => Effect.delay(Effect.succeed(times.push(now) < 3 ? now + 1 : Infinity), 10)
      )
      yield* passTimes({ minDelayMillis: 1_000, pass: () => pass }, [])
      assert.deepStrictEqual(times, [0, 1_000, 2_000])
    }))

  const midScan = { pollMillis: 20_000, firstPollMillis: 20_000, isCaughtUp: () => false }

  it.live("polls at its interval while it has not caught up", () =>
    withVirtualTime(Effect.gen(function*() {
      const start = yield* Clock.currentTimeMillis
      const times = yield* passTimes(midScan, [], Effect.sleep("61 seconds"))
      assert.deepStrictEqual(times.map((time) => time - start), [20_000, 40_000, 60_000])
    })))

  it.effect("polls only once after a write under a TestClock, even if it has not caught up", () =>
    Effect.gen(function*() {
      assert.deepStrictEqual(yield* passTimes(midScan, []), [20_000])
    }))

  it.effect("repeats a batch that is too large for the store with fewer items", () =>
    Effect.gen(function*() {
      const batch = makeRunBatch(yield* CurrentTenant, { batchSize: 400 })
      const write = (n: number) => Transaction.set([n], new Uint8Array(90_000))
      const count = yield* batch((_, limit) =>
        Effect.as(Effect.forEach(Array.from({ length: limit }, (_, n) => n), write), limit)
      )
      assert.strictEqual(count, 100)
    }).pipe(Effect.provide(services)))

  it.effect("repeats a batch that keeps conflicting while the TestClock stands still", () =>
    Effect.gen(function*() {
      let attempts = 0
      yield* makeRunBatch(yield* CurrentTenant, { batchSize: 1 })((tx) =>
        Effect.sync(() => ++attempts <= 3 && tx.fail(new BackendError.Conflict({ message: "lost" })))
      )
      assert.strictEqual(attempts, 4)
    }).pipe(Effect.provide(services)))

  it.live("fails if even a batch of one item takes too long", () =>
    Effect.gen(function*() {
      const limits = new Set<number>()
      const batch = makeRunBatch(yield* CurrentTenant, { batchSize: 4 })((tx, limit) =>
        Effect.sync(() => {
          limits.add(limit)
          tx.fail(new BackendError.TransactionTooOld({ message: "too slow" }))
        })
      )
      const { reason } = yield* Effect.timeout(Effect.flip(batch), "1 minute")
      assert.deepStrictEqual([reason._tag, [...limits]], ["TransactionTooOld", [4, 2, 1]])
    }).pipe(Effect.provide(services), withVirtualTime))
})
