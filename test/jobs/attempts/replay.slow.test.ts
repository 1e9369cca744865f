/** Compares the replay of a retry schedule with `Effect.retry`, without a store, and tests the bounds of the history. */
import { assert, it } from "@effect/vitest"
import { Effect, Logger, Random, Schedule, Schema } from "effect"
import * as Model from "../../../src/internal/jobs/definition/model.ts"
import { nextRetry } from "../../../src/internal/jobs/definition/retry.ts"
import { hostileValues } from "../../support/hostileValues.ts"
import { makeRandom } from "../../support/seed.ts"
import { byTier } from "../../support/tier.ts"
import { expectedStarts, generateSchedule, generateScript, Unavailable } from "./schedules.ts"

type Retry = Schedule.Schedule<unknown, unknown>

/** Returns the start of each attempt of a job, and its last history. */
const replayed = Effect.fnUntraced(function*(retry: Retry, script: ReadonlyArray<{ millis: number; error: unknown }>) {
  const model = Model.make("work", { data: Schema.Null, retry })
  const starts = [0]
  let failures: Uint8Array | undefined
  for (const { error, millis } of script) {
    const now = starts.at(-1)! + millis
    const next = yield* nextRetry(model, { attempts: starts.length, failures }, now, error)
    if (next === undefined) break
    failures = next.failures
    starts.push(now + next.delayMillis)
  }
  return { starts, history: Buffer.from(failures ?? []) }
})

const failing = (errors: ReadonlyArray<unknown>) => errors.map((error) => ({ millis: 0, error }))

it.live("generated schedules give the attempts of Effect.retry", () =>
  Effect.gen(function*() {
    const random = makeRandom()
    for (let i = 0; i < byTier({ quick: 300, full: 5_000 }); i++) {
      const [[text, retry], script] = [generateSchedule(random), generateScript(random)]
      assert.deepStrictEqual((yield* replayed(retry, script)).starts, yield* expectedStarts(retry, script), text)
    }
  }))

it.live("a jittered schedule gives the delays of Effect.retry for the same random number", () =>
  Effect.gen(function*() {
    const retry = Schedule.upTo(Schedule.jittered(Schedule.exponential(1_000)), { duration: "20 seconds" })
    const script = generateScript(makeRandom())
    assert.deepStrictEqual((yield* replayed(retry, script)).starts, yield* expectedStarts(retry, script))
  }).pipe(Effect.provideService(Random.Random, { nextDoubleUnsafe: () => 0, nextIntUnsafe: () => 0 })))

it.live("a history stays bounded, and still ends a window that has begun with a later failure", () =>
  Effect.gen(function*() {
    const random = makeRandom()
    const retry = Schedule.concat(Schedule.recurs(5), Schedule.upTo(Schedule.spaced(1_000), { duration: "5 minutes" }))
    const script = Array.from({ length: 300 }, (_, i) => ({
      millis: random.between(0, 2_000),
      error: new Unavailable({ status: i })
    }))
    const { history, starts } = yield* replayed(retry, script)
    assert.isAtMost(history.length, 3_000)
    assert.closeTo(starts.length, (yield* expectedStarts(retry, script)).length, 1)
    assert.isBelow(starts.length, script.length)
  }))

it.live("a schedule counts thousands of attempts, and after a million it still sees the time and replays a bounded number", () =>
  Effect.gen(function*() {
    const decide = (retry: Retry, attempts: number, nowMillis: number) =>
      Effect.gen(function*() {
        const model = Model.make("work", { data: Schema.Null, retry })
        const { failures } = (yield* nextRetry(model, { attempts: 1, failures: undefined }, 0, "down"))!
        return (yield* nextRetry(model, { attempts, failures }, nowMillis, "down"))?.delayMillis
      })
    assert.strictEqual(yield* decide(Schedule.recurs(2_000), 2_000, 1), 0)
    assert.isUndefined(yield* decide(Schedule.recurs(2_000), 2_001, 1))
    let steps = 0
    const window = Schedule.tap(Schedule.during(1e9), () => Effect.sync(() => steps++))
    assert.strictEqual(yield* decide(window, 1_000_000, 1e9), 0)
    assert.isAtMost(steps, 10_001)
    assert.isUndefined(yield* decide(window, 1_000_000, 1e9 + 1))
  }))

it.live("a schedule that reads what a snapshot lacks still counts the attempts", () =>
  Effect.gen(function*() {
    const retry = Schedule.recurs(3).pipe(
      Schedule.modifyDelay(({ input }: any) => Effect.succeed(Number(input.headers.get("retry-after"))))
    )
    const errors = [5, 7, 9, 11].map((wait) => ({
      message: `wait ${wait}`,
      headers: new Headers({ "retry-after": `${wait}` })
    }))
    assert.deepStrictEqual((yield* replayed(retry, failing(errors))).starts, [0, 5, 12, 21])
  }))

it.live("a history has the status of an SDK's error, but not the credentials of its request", () =>
  Effect.gen(function*() {
    const isBusy = Schedule.while(Schedule.spaced(1), ({ input }: any) => input.response.status === 503)
    const errors = [503, 503, 429, 503].map((status) =>
      Object.assign(new Error("failed"), { response: { status }, config: { authorization: "Bearer secret" } })
    )
    const { history, starts } = yield* replayed(Schedule.concat(isBusy, Schedule.exponential(100)), failing(errors))
    assert.deepStrictEqual(starts, [0, 1, 2, 102, 302])
    assert.isFalse(history.includes("secret"))
  }))

it.live("a process that has not seen the class of an earlier error still gives the schedule its tag and fields", () =>
  Effect.gen(function*() {
    const isBusy = Schedule.while(
      Schedule.spaced(1),
      ({ input }: any) => input._tag === "Unavailable" && input.status === 503
    )
    const retry = Schedule.concat(isBusy, Schedule.exponential(100))
    // The process remembers classes by job type.
    const [here, elsewhere] = ["here", "elsewhere"].map((type) => Model.make(type, { data: Schema.Null, retry }))
    const first = yield* nextRetry(here!, { attempts: 1, failures: undefined }, 0, new Unavailable({ status: 503 }))
    const second = yield* nextRetry(elsewhere!, { attempts: 2, failures: first!.failures }, 1, new Error("other"))
    assert.deepStrictEqual([first?.delayMillis, second?.delayMillis], [1, 100])
  }))

it.live("any error can be in a history, and a damaged history is ignored", () =>
  Effect.gen(function*() {
    const errors = [...Object.values(hostileValues).map((make) => make()), { wait: Number.NaN }, undefined]
    assert.strictEqual((yield* replayed(Schedule.forever, failing(errors))).starts.length, errors.length + 1)
    const model = Model.make("work", { data: Schema.Null, retry: Schedule.exponential(100) })
    const retry = yield* nextRetry(model, { attempts: 3, failures: Uint8Array.of(0xc1) }, 0, "down")
    assert.strictEqual(retry?.delayMillis, 400)
  }))

it.live("a schedule that logs each step logs it once", () =>
  Effect.gen(function*() {
    const lines: Array<unknown> = []
    const retry = Schedule.tap(Schedule.forever, ({ attempt }) => Effect.log(attempt))
    const logger = Logger.layer([Logger.make(({ message }) => lines.push(message))])
    yield* Effect.provide(replayed(retry, failing(["a", "b", "c"])), logger)
    assert.deepStrictEqual(lines.flat(), [1, 2, 3])
  }))
