/** Tests the retries and error reports of background loops. */
import { assert, describe, it } from "@effect/vitest"
import { Clock, Effect, Fiber, Logger, Random, Schedule } from "effect"
import { TestClock } from "effect/testing"
import { backgroundLoop, type RetryOptions } from "../../../src/internal/base/background/backgroundLoop.ts"

/** Runs the steps in a loop for a minute, and returns the time of each step and the level of each log line. */
const runSteps = Effect.fnUntraced(function*(
  options: Partial<RetryOptions>,
  steps: ReadonlyArray<Effect.Effect<unknown, unknown>>,
  random = 0
) {
  const times: Array<number> = []
  const levels: Array<string> = []
  const step = Effect.flatMap(Clock.currentTimeMillis, (now) => steps[times.push(now) - 1] ?? Effect.never)
  const fiber = yield* backgroundLoop({ component: "jobs", name: "the loop", ...options }, step).pipe(
    Effect.provide(Logger.layer([Logger.make(({ logLevel }) => levels.push(logLevel))])),
    Effect.provideService(Random.Random, { nextDoubleUnsafe: () => random, nextIntUnsafe: () => 0 }),
    Effect.forkChild
  )
  yield* TestClock.adjust("1 minute")
  yield* Fiber.interrupt(fiber)
  return { times, levels }
})

const fail = Effect.fail("unavailable")

describe("a background loop", () => {
  it.effect("retries with a capped backoff, which a success resets", () =>
    Effect.gen(function*() {
      const { times } = yield* runSteps({}, [fail, fail, fail, fail, fail, Effect.void, fail])
      assert.deepStrictEqual(times, [0, 100, 300, 700, 1_500, 2_500, 2_500, 2_600])
    }))

  it.effect("shortens each delay at random by up to half, also at the cap", () =>
    Effect.gen(function*() {
      const { times } = yield* runSteps({}, [fail, fail, fail, fail, fail], 0.5)
      assert.deepStrictEqual(times, [0, 75, 225, 525, 1_125, 1_875])
    }))

  it.effect("warns of a typed failure, reports a defect or self-interruption as an error, and continues", () =>
    Effect.gen(function*() {
      const { levels, times } = yield* runSteps({}, [fail, Effect.die("bug"), Effect.interrupt])
      assert.deepStrictEqual(levels, ["Warn", "Error", "Error"])
      assert.lengthOf(times, 4)
    }))

  it.effect("retries by a schedule", () =>
    Effect.gen(function*() {
      const { times } = yield* runSteps({ retry: Schedule.spaced(5_000) }, [fail, fail])
      assert.deepStrictEqual(times, [0, 5_000, 10_000])
    }))

  it.effect("keeps retrying with a delay after its schedule has ended", () =>
    Effect.gen(function*() {
      const { times } = yield* runSteps({ retry: Schedule.recurs(1) }, [fail, fail, fail])
      assert.deepStrictEqual(times, [0, 0, 1_000, 2_000])
    }))
})
