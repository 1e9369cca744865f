/** Tests when failed work runs again, in jobs, durable actions and activities. */
import { assert } from "@effect/vitest"
import { Cause, Clock, Duration, Effect, Schedule, Schema } from "effect"
import { DgenServer, Jobs, Tenant } from "effect-dgen"
import { newerEvent, newerState } from "../../support/newerVersion.ts"
import { makeRandom } from "../../support/seed.ts"
import { byTier } from "../../support/tier.ts"
import { jobsSuite } from "../suite.ts"
import { acceptNow, pass } from "../support.ts"
import { acceptLoop, activity, batchWorker, durableAction, runFor, scripted, worker } from "./executors.ts"
import * as Schedules from "./schedules.ts"

const { transact } = Tenant
const { ProviderError: error, RateLimited, Unavailable } = Schedules
const unavailable = new Unavailable({ status: 503 })

const throwing = (error: unknown) => async () => {
  throw error
}

/** The ways in which a handler's error can arrive. */
const deliveries: Record<string, (error: unknown) => Effect.Effect<never, unknown>> = {
  "fails with": Effect.fail,
  "throws": (error) => Effect.promise(throwing(error)),
  "lets tryPromise wrap": (error) => Effect.tryPromise(throwing(error)),
  "throws an error that is caused by": (cause) => Effect.die(new Error("outer", { cause }))
}

const rolloutErrors = [
  newerState,
  newerEvent,
  new DgenServer.IndexNotReady({ server: "Cart", index: "owner", version: 2, reason: "backfill" })
]

/** Stands for the class in another copy of the library. */
class CopiedFailure
  extends Schema.TaggedError<CopiedFailure>("effect-dgen/Jobs/PermanentFailure")("PermanentFailure", {})
{}

jobsSuite("retries", ({ timed }) => {
  for (const [kind, executor] of Object.entries({ worker, batchWorker, acceptLoop, durableAction, activity })) {
    timed(
      `${kind}: four 503s and a Retry-After of 20 minutes succeed after 1,215 s within a window of one hour`,
      0,
      Effect.gen(function*() {
        const retry = Schedule.upTo(Schedules.obeyingRateLimits(Schedule.exponential("1 second")), {
          duration: "1 hour"
        })
        const errors = [
          ...Array.from({ length: 4 }, () => unavailable),
          new RateLimited({ wait: Duration.minutes(20) })
        ]
        const { handler, starts } = scripted(errors.map((error) => ({ error })))
        assert.strictEqual((yield* runFor(executor("work", { retry, error, handler }), 1_215_000)).state, "finished")
        assert.deepStrictEqual(starts, [0, 1_000, 3_000, 7_000, 15_000, 1_215_000])
      })
    )

    timed(
      `${kind}: attempts of 30 s count towards a window of 10 minutes, which ends after 19`,
      0,
      Effect.gen(function*() {
        const retry = Schedule.upTo(Schedule.spaced("5 seconds"), { duration: "10 minutes" })
        const { handler, starts } = scripted(
          Array.from({ length: 200 }, () => ({ millis: 30_000, error: unavailable }))
        )
        assert.strictEqual((yield* runFor(executor("work", { retry, error, handler }), 700_000)).state, "dead")
        assert.strictEqual(starts.length, 19)
      })
    )

    timed(
      `${kind}: generated schedules give the attempts of Effect.retry`,
      0,
      Effect.gen(function*() {
        const random = makeRandom(1)
        for (let i = 0; i < byTier({ quick: 4, full: 60 }); i++) {
          const [[text, retry], script] = [Schedules.generateSchedule(random), Schedules.generateScript(random)]
          const expected = yield* Schedules.expectedStarts(retry, script)
          // A cron schedule depends on the time within the minute.
          yield* pass(60_000 - (yield* Clock.currentTimeMillis) % 60_000)
          const { handler, starts } = scripted(script)
          const { state } = yield* runFor(executor(`work${i}`, { retry, error, handler }), expected.at(-1)! + 5_000)
          assert.deepStrictEqual(starts.map((millis) => millis - starts[0]!), expected, text)
          assert.strictEqual(state, expected.length > script.length ? "finished" : "dead", text)
        }
      })
    )

    for (const [how, deliver] of Object.entries(deliveries)) {
      timed(
        `${kind}: a handler that ${how} RetryAfter runs again after that delay, and PermanentFailure ends it`,
        0,
        Effect.gen(function*() {
          const starts: Array<number> = []
          const errors = [
            new Jobs.RetryAfter({ delay: "20 seconds" }),
            new Jobs.PermanentFailure({ cause: "no mailbox" })
          ]
          const handler = () => Effect.flatMap(Clock.currentTimeMillis, (now) => deliver(errors[starts.push(now) - 1]))
          const status = yield* runFor(executor("work", { handler }), 30_000)
          assert.deepStrictEqual([status.state, starts], ["dead", [0, 20_000]])
          assert.include(status.error, "no mailbox")
        })
      )

      timed(
        `${kind}: a handler that ${how} an error of a rolling deploy runs again after a minute`,
        0,
        Effect.gen(function*() {
          const { handler, starts } = scripted(rolloutErrors.map((error) => ({ error })))
          const work = { maxAttempts: 4, handler: () => Effect.catch(handler(), deliver) }
          const { state } = yield* runFor(executor("work", work), 180_000)
          assert.deepStrictEqual([state, starts], ["finished", [0, 60_000, 120_000, 180_000]])
        })
      )
    }
  }

  timed(
    "an activity that declares an error of a rolling deploy fails with it, and its next attempt waits for a minute",
    0,
    Effect.gen(function*() {
      const error = Schema.Union([DgenServer.IndexNotReady, Schema.Struct({ cause: Schema.Defect() })])
      for (const [i, failure] of [rolloutErrors[2], { cause: newerState }].entries()) {
        const script = Array.from({ length: 3 }, () => ({ error: failure }))
        const once = activity(`once${i}`, { error, maxAttempts: 1, handler: scripted(script).handler })
        assert.strictEqual((yield* runFor(once, 1)).state, "dead")
        const { handler, starts } = scripted(script)
        const { state } = yield* runFor(activity(`thrice${i}`, { error, maxAttempts: 3, handler }), 180_000)
        assert.deepStrictEqual([state, starts.map((millis) => millis - starts[0]!)], ["dead", [0, 60_000, 120_000]])
      }
    })
  )

  timed(
    "NewerVersion uses an attempt, also beside another error, and does not override a PermanentFailure",
    0,
    Effect.gen(function*() {
      const both = () => Effect.failCause(Cause.combine(Cause.fail("other"), Cause.die(newerState)))
      const executor = worker("both", { maxAttempts: 2, handler: both })
      assert.deepInclude(yield* runFor(executor, 30_000), { state: "pending", attempts: 1 })
      assert.deepInclude(yield* runFor({ ...executor, add: Effect.void }, 30_000), { state: "dead", attempts: 2 })
      const { handler } = scripted([{ error: new Jobs.PermanentFailure({ cause: newerState }) }])
      assert.strictEqual((yield* runFor(worker("permanent", { handler }), 1)).state, "dead")
    })
  )

  timed(
    "neither RetryAfter nor NewerVersion shortens the delay of the schedule, which receives the handler's error",
    0,
    Effect.gen(function*() {
      const errors: Array<unknown> = [new Jobs.RetryAfter({ delay: 1_000 }), new Error("outer", { cause: newerState })]
      const retry = Schedule.while(Schedule.spaced("2 minutes"), ({ input }) => errors.includes(input))
      const { handler, starts } = scripted(errors.map((error) => ({ error })))
      yield* runFor(worker("work", { retry, handler }), 240_000)
      assert.deepStrictEqual(starts, [0, 120_000, 240_000])
    })
  )

  timed(
    "RetryAfter uses an attempt, leaves a delay that is not positive and finite to the schedule, and does not outlast the schedule",
    0,
    Effect.gen(function*() {
      const delays = [-5, Number(new Headers().get("retry-after")), Number.NaN, Infinity, 3_000, 3_000]
      const script = delays.map((delay) => ({ error: new Jobs.RetryAfter({ delay }) }))
      const limits = [
        { retry: Schedule.spaced(100), maxAttempts: 6 },
        { retry: Schedule.upTo(Schedule.spaced(100), { times: 5 }) }
      ]
      for (const [i, options] of limits.entries()) {
        const { handler, starts } = scripted(script)
        assert.strictEqual((yield* runFor(worker(`work${i}`, { ...options, handler }), 10_000)).state, "dead")
        assert.deepStrictEqual(starts.map((millis) => millis - starts[0]!), [0, 100, 200, 300, 400, 3_400])
      }
    })
  )

  timed(
    "the PermanentFailure of another copy of the library ends a job, and an error that only has its tag does not",
    0,
    Effect.gen(function*() {
      const Work = Jobs.make("work", { data: Schema.Null, retry: Schedule.forever })
      yield* transact(Work.add(1, null))
      assert.strictEqual(yield* transact(Work.fail((yield* acceptNow(Work))!, { _tag: "PermanentFailure" })), "pending")
      assert.strictEqual(yield* transact(Work.fail((yield* acceptNow(Work))!, new CopiedFailure())), "dead")
    })
  )

  timed(
    "a release keeps the window of a schedule, and a requeue or new data starts another",
    0,
    Effect.gen(function*() {
      const Work = Jobs.make("work", { data: Schema.Int, retry: Schedule.during("10 seconds") })
      const fail = Effect.flatMap(acceptNow(Work), (job) => transact(Work.fail(job!, "down")))
      const failLater = Effect.andThen(pass("6 seconds"), fail)
      const release = Effect.flatMap(acceptNow(Work), (job) => transact(Work.release(job!)))
      yield* transact(Work.add(1, 0))
      assert.deepStrictEqual(yield* Effect.all([fail, Effect.andThen(release, failLater), failLater]), [
        "pending",
        "pending",
        "dead"
      ])
      yield* transact(Work.requeue(1))
      assert.deepStrictEqual(yield* Effect.all([failLater, failLater]), ["pending", "pending"])
      yield* transact(Work.resubmit(1, { data: 1 }))
      assert.deepStrictEqual(yield* Effect.all([failLater, failLater, failLater]), ["pending", "pending", "dead"])
    })
  )
})
