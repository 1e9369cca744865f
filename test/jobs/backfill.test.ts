/** Tests the run of a past occurrence of a schedule, and the problem of a schedule that no process runs. */
import { assert, describe } from "@effect/vitest"
import { Clock, type Duration, Effect, Logger, Schema } from "effect"
import { Admin, Jobs, Tenant } from "effect-dgen"
import { scheduleOperations } from "../../src/internal/tools/admin/jobs/schedules.ts"
import { printMutation } from "../../src/internal/tools/cli/commands/adminOperations.ts"
import { CurrentOutput } from "../../src/internal/tools/cli/terminal/output.ts"
import { memoryTest } from "./queues.ts"
import { openLayer } from "./support.ts"

const { transact } = Tenant

/** Virtual time starts half a minute after this time. */
const NOON = Date.UTC(2030, 0, 15, 12)
const minute = (count: number) => NOON + count * 60_000
const sleepUntil = (millis: number) => Effect.flatMap(Clock.currentTimeMillis, (now) => Effect.sleep(millis - now))

type CronOptions = Partial<Parameters<Jobs.JobType<number>["layerCron"]>[1]>
type Retention = { readonly finished?: Duration.Input; readonly dead?: Duration.Input }

/** A job's data is the time of its occurrence. */
const setUp = (retention: Retention = { finished: Infinity }) => {
  const Exports = Jobs.make("exports", { data: Schema.Number, retention })
  const runs: Array<{ readonly at: number; readonly key: string }> = []
  const settle = <A, E, R>(effect: Effect.Effect<A, E, R>) => Effect.tap(effect, Effect.sleep(100))
  const record = ({ data, idempotencyKey }: Jobs.Job<number>) =>
    Effect.sync(() => void runs.push({ at: data, key: idempotencyKey }))
  return {
    Exports,
    runs,
    times: () => runs.map(({ at }) => at).sort(),
    work: settle(openLayer(Exports.layerWorker(record))),
    /** Runs the schedule, by default every minute. Returns an effect that stops it. */
    start: (options?: CronOptions) =>
      settle(openLayer(Exports.layerCron("report", { cron: "* * * * *", data: (at) => at, ...options }))),
    backfill: (at: number | string, force = false) =>
      settle(transact(Admin.schedules.run("exports", "report", { at, force })))
  }
}

const assertRefused = <R>(request: Effect.Effect<unknown, { readonly message: string }, R>, text: string) =>
  Effect.map(Effect.flip(request), ({ message }) => assert.include(message, text))

describe("the log after a downtime", () => {
  const at = (count: number) => new Date(minute(count)).toISOString()
  const cases: ReadonlyArray<readonly [options: CronOptions, restartMinute: number, expected: string | undefined]> = [
    [{}, 1.5, undefined],
    [{}, 3.5, `2 missed occurrences, from ${at(1)} to ${at(2)}`],
    [{ cron: "* 1-59 * * * *" }, 30.5, `more than 1000 missed occurrences, from ${at(1)}`],
    [{ missed: "skip" }, 2.5, `1 missed occurrence, at ${at(1)}`],
    // No worker runs, so the job of the first minute keeps all later occurrences from getting one.
    [{ overlap: "skip" }, 1.5, undefined],
    [{ missed: "all" }, 3.5, undefined],
    [{ missed: "all", missedLimit: 2 }, 5.5, `3 missed occurrences, from ${at(1)} to ${at(3)}`],
    [{ missed: "all", catchUpWindow: "5 minutes" }, 9.5, `9 missed occurrences, from ${at(1)} to ${at(9)}`]
  ]
  for (const [options, restartMinute, expected] of cases) {
    const title = `with ${JSON.stringify(options)}, a start at minute ${restartMinute} names ${expected ?? "nothing"}`
    memoryTest(title, function*() {
      const { start } = setUp()
      const lines: Array<string> = []
      const logger = Logger.layer([Logger.make(({ message }) => lines.push(String(message)))])
      yield* Effect.all([Effect.flatten(start(options)), sleepUntil(minute(restartMinute))])
      yield* Effect.provide(Effect.all([start(options), Effect.sleep("70 seconds")]), logger)
      const leftOut = lines.filter((line) => line.includes("left out"))
      assert.lengthOf(leftOut, expected === undefined ? 0 : 1)
      if (expected === undefined) return
      assert.include(leftOut[0], expected)
      assert.include(leftOut[0], ` --at ${at(1)}`)
    })
  }

  memoryTest(
    "it counts the latest occurrence too, if the job from before the downtime keeps it from running",
    function*() {
      const { start } = setUp()
      const lines: Array<string> = []
      const stop = yield* start({ overlap: "skip" })
      yield* Effect.all([sleepUntil(minute(1.5)), stop, sleepUntil(minute(4.5))])
      const logger = Logger.layer([Logger.make(({ message }) => lines.push(String(message)))])
      yield* Effect.provide(start({ overlap: "skip" }), logger)
      assert.include(lines.join(), `3 missed occurrences, from ${at(2)} to ${at(4)}`)
    }
  )
})

describe("a backfill", () => {
  memoryTest("a missed occurrence runs once, with its own id and time", function*() {
    const { backfill, start, times, work } = setUp()
    yield* Effect.all([work, Effect.flatten(start()), sleepUntil(minute(3.5)), start()])
    assert.deepStrictEqual(yield* backfill(minute(1)), ["report", minute(1)])
    assert.deepStrictEqual(times(), [minute(1), minute(3)])
    for (const at of [minute(1), minute(3)]) yield* assertRefused(backfill(at, true), "already has the job")
    yield* assertRefused(backfill(minute(4), true), "still to come")
  })

  memoryTest("an occurrence that waits for a process cannot be requested again", function*() {
    const { backfill, start } = setUp()
    yield* Effect.andThen(Effect.flatten(start()), backfill(minute(-1)))
    yield* assertRefused(backfill(minute(-1)), "already been requested")
  })

  memoryTest("a time that daylight saving has moved is refused with the nearest occurrences", function*() {
    const { backfill, Exports, start } = setUp()
    yield* start({ cron: "30 2 * * *", timeZone: "Europe/Berlin" })
    // On that night, the clocks go from 2:00 to 3:00, which is 1:00 in UTC.
    yield* assertRefused(
      backfill("2029-03-25T03:30:00+02:00"),
      "The nearest are 2029-03-25T01:00:00.000Z and 2029-03-26T00:30:00.000Z"
    )
    yield* backfill("2029-03-25T03:00:00+02:00")
    assert.deepStrictEqual((yield* transact(Exports.list())).items.map(({ id }) => id), [[
      "report",
      Date.UTC(2029, 2, 25, 1)
    ]])
  })

  memoryTest("a time that is undefined by mistake requests no extra run", function*() {
    const { backfill, start } = setUp()
    yield* Effect.andThen(start(), assertRefused(backfill(undefined as never), "at"))
  })

  const policies: ReadonlyArray<readonly [CronOptions, caughtUp: ReadonlyArray<number>]> = [
    [{}, [4]],
    [{ overlap: "skip" }, [4]],
    [{ missed: "all" }, [1, 2, 3, 4]],
    [{ missed: "all", missedLimit: 2 }, [3, 4]],
    [{ missed: "all", catchUpWindow: "3 minutes" }, []]
  ]
  for (const [options, caughtUp] of policies) {
    memoryTest(
      `with ${JSON.stringify(options)}, exactly the occurrences that will be caught up are refused`,
      function*() {
        const { backfill, start, times, work } = setUp()
        // The second start has changed the options.
        yield* Effect.all([work, Effect.flatten(start({ missed: "skip" })), Effect.flatten(start(options))])
        yield* sleepUntil(minute(4.5))
        for (const n of [1, 2, 3, 4]) {
          yield* caughtUp.includes(n) ? assertRefused(backfill(minute(n), true), "still catch up") : backfill(minute(n))
        }
        yield* Effect.andThen(start(options), Effect.sleep("5 seconds"))
        assert.deepStrictEqual(times(), [1, 2, 3, 4].map(minute))
      }
    )
  }

  memoryTest("an occurrence during a pause can be run at once, and does not run again after the pause", function*() {
    const { backfill, start, times, work } = setUp()
    yield* Effect.all([work, start({ missed: "all" }), transact(Admin.schedules.pause("exports", "report"))])
    yield* Effect.all([
      sleepUntil(minute(2.5)),
      backfill(minute(2)),
      transact(Admin.schedules.resume("exports", "report"))
    ])
    yield* sleepUntil(minute(3.5))
    assert.deepStrictEqual(times(), [minute(2), minute(3)])
  })

  memoryTest(
    "an occurrence that is older than the retention needs force, and then has the key of its first job",
    function*() {
      const { backfill, runs, start, work } = setUp({ finished: "1 minute" })
      yield* Effect.all([work, start(), sleepUntil(minute(9.5))])
      yield* assertRefused(backfill(minute(1)), "may have run already")
      const notes: Array<string> = []
      const stream = { write: (text: string) => notes.push(text) }
      const input = { type: "exports", name: "report", at: minute(1), force: true }
      yield* printMutation(scheduleOperations.run, input, { json: false, yes: true, limit: 1 }).pipe(
        Effect.provideService(CurrentOutput, { out: stream, err: stream })
      )
      assert.match(
        notes.join(""),
        /may have run already.*\nRequested a run of the schedule "report" of job type .* for 2030-01-15T12:01:00/
      )
      yield* Effect.sleep(100)
      assert.deepStrictEqual(runs.at(-1), runs[0])
      assert.lengthOf(runs, 10)
    }
  )

  memoryTest("after a change of the expression, an hour that had its job at the old minute needs force", function*() {
    const { backfill, start, times, work } = setUp()
    const [stopOld] = yield* Effect.all([start({ cron: "10 * * * *" }), work, sleepUntil(minute(90))])
    // The new expression misses the third hour.
    yield* Effect.all([stopOld, Effect.flatten(start({ cron: "20 * * * *" })), sleepUntil(minute(210))])
    yield* start({ cron: "20 * * * *" })
    for (const n of [20, 80]) {
      yield* assertRefused(backfill(minute(n)), `an earlier expression has the job ["report",${minute(n - 10)}]`)
    }
    yield* Effect.andThen(backfill(minute(140)), backfill(minute(80), true))
    assert.deepStrictEqual(times(), [10, 70, 80, 140, 200].map(minute))
  })

  memoryTest(
    "a short retention of dead jobs, or the removal of the latest job, also makes force necessary",
    function*() {
      const { backfill, Exports, start, work } = setUp({ dead: "5 minutes" })
      yield* Effect.all([work, start(), sleepUntil(minute(1.5)), transact(Exports.remove(["report", minute(1)]))])
      for (const at of [minute(-4), minute(1)]) yield* assertRefused(backfill(at), "may have run already")
      yield* backfill(minute(-3))
    }
  )
})

describe("a schedule that no process runs", () => {
  const problems = Effect.map(
    Admin.tenants.problems(),
    ({ items }) => items.filter(({ _tag }) => _tag === "overdueSchedule")
  )

  const cases = [["* * * * *", 1, 61], ["0 */3 * * *", 180, 360]] as const
  for (const [cron, first, overdue] of cases) {
    for (const isReset of [false, true]) {
      memoryTest(
        `${cron} is a problem after an hour and a whole interval${isReset ? " since a reset" : ""}`,
        function*() {
          const { start } = setUp()
          yield* Effect.flatten(start({ cron }))
          if (isReset) yield* transact(Admin.schedules.reset("exports", "report"))
          yield* sleepUntil(minute(overdue - 0.5))
          assert.isEmpty(yield* problems)
          yield* sleepUntil(minute(overdue + 0.5))
          const [problem] = yield* problems
          assert.deepInclude(problem!.subject, { _tag: "Schedule", name: "report" })
          assert.strictEqual(problem!.startedAt!.epochMilliseconds, minute(first))
          assert.match(problem!.remedy, /^Start .*layerCron.*only if its code is gone/)
          assert.deepInclude((yield* transact(Admin.schedules.list("exports"))).items[0], { status: "overdue" })
          yield* start({ cron })
          assert.isEmpty(yield* problems)
        }
      )
    }
  }

  const pauses = { schedule: Admin.schedules.pause("exports", "report"), tenant: Admin.tenants.pause() }
  for (const [title, pause] of Object.entries(pauses)) {
    memoryTest(`a schedule is not overdue while the ${title} is paused`, function*() {
      yield* Effect.all([Effect.flatten(setUp().start()), transact(pause), sleepUntil(minute(90))])
      assert.isEmpty(yield* problems)
    })
  }
})
