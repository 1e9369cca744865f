/** Generates retry schedules and sequences of failures, and runs them with `Effect.retry` for comparison. */
import { Duration, Effect, Fiber, Schedule, Schema } from "effect"
import { TestClock } from "effect/testing"
import type { SeededRandom } from "../../../src/internal/backend/memory/simulation/random.ts"
import { scripted } from "./executors.ts"

export class Unavailable extends Schema.TaggedError<Unavailable>()("Unavailable", { status: Schema.Int }) {}

export class RateLimited extends Schema.TaggedError<RateLimited>()("RateLimited", { wait: Schema.Duration }) {}

export const ProviderError = Schema.Union([Unavailable, RateLimited])

type Retry = Schedule.Schedule<unknown, unknown>

export type Script = ReadonlyArray<{ readonly millis: number; readonly error: Unavailable | RateLimited }>

export const obeyingRateLimits = (schedule: Retry): Retry =>
  Schedule.modifyDelay(
    schedule,
    ({ duration, input }) => Effect.succeed(input instanceof RateLimited ? input.wait : duration)
  )

/** A schedule with a state of its own: it ends when the waits that the provider has asked for exceed a budget. */
const waitBudget = (budgetMillis: number): Retry =>
  Schedule.fromStep(Effect.sync(() => {
    let spent = 0
    return (_now: number, input: any) => {
      if (input._tag === "RateLimited") spent += Duration.toMillis(input.wait)
      return Effect.succeed([spent, Duration.millis(500)] as [number, Duration.Duration])
    }
  })).pipe(Schedule.while(({ output }) => output <= budgetMillis))

/** Returns a schedule and its description. */
export const generateSchedule = (random: SeededRandom, depth = 3): readonly [text: string, schedule: Retry] => {
  const [millis, window, times] = [250 * random.between(1, 12), 1_000 * random.between(3, 40), random.between(1, 8)]
  const leaves: ReadonlyArray<readonly [string, Retry]> = [
    [`spaced(${millis})`, Schedule.spaced(millis)],
    [`fixed(${millis})`, Schedule.fixed(millis)],
    [`windowed(${millis})`, Schedule.windowed(millis)],
    ["exponential(20)", Schedule.exponential(20)],
    ["fibonacci(100)", Schedule.fibonacci(100)],
    [`during(${window})`, Schedule.during(window)],
    [`recurs(${times})`, Schedule.recurs(times)],
    ["cron", Schedule.cron("*/5 * * * * *", "UTC") as Retry],
    [`waitBudget(${window})`, waitBudget(window)]
  ]
  if (depth === 0) return leaves[random.between(0, leaves.length - 1)]!
  const [[a, first], [b, second]] = [
    generateSchedule(random, depth - 1),
    generateSchedule(random, random.between(0, depth - 1))
  ]
  const combinations: ReadonlyArray<readonly [string, Retry]> = [
    [`upTo(${a}, ${window} ms)`, Schedule.upTo(first, { duration: window })],
    [`upTo(${a}, ${times} times)`, Schedule.upTo(first, { times })],
    [`concat(${a}, ${b})`, Schedule.concat(first, second)],
    [`concat(${a}, ${b})`, Schedule.concat(first, second)],
    [`min(${a}, ${b})`, Schedule.min([first, second])],
    [`max(${a}, ${b})`, Schedule.max([first, second])],
    [`obeyingRateLimits(${a})`, obeyingRateLimits(first)],
    [`whileUnavailable(${a})`, Schedule.while(first, ({ input }) => input instanceof Unavailable)],
    [`unless500(${a})`, Schedule.while(first, ({ input }) => (input as Unavailable).status !== 500)],
    [`addSincePrevious(${a})`, Schedule.addDelay(first, (step) => Effect.succeed(step.elapsedSincePrevious % 1_000))]
  ]
  return combinations[random.between(0, combinations.length - 1)]!
}

export const generateScript = (random: SeededRandom): Script =>
  Array.from({ length: random.between(4, 12) }, () => ({
    millis: 100 * random.between(0, 40),
    error: random.chance(0.25)
      ? new RateLimited({ wait: Duration.seconds(random.between(1, 10)) })
      : new Unavailable({ status: random.chance(0.2) ? 500 : 503 })
  }))

/** Returns the start of each attempt under `Effect.retry`, on a clock of its own that starts at 0. */
export const expectedStarts = (retry: Retry, script: Script) =>
  Effect.gen(function*() {
    const { handler, starts } = scripted(script)
    const fiber = yield* Effect.forkChild(Effect.exit(Effect.retry(Effect.suspend(handler), retry)))
    yield* TestClock.adjust("100 days")
    yield* Fiber.join(fiber)
    return starts
  }).pipe(Effect.provide(TestClock.layer()))
