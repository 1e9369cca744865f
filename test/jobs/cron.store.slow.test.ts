/** Tests cron schedules. */
import { assert } from "@effect/vitest"
import { Cause, Clock, Cron, Effect, Logger, Option } from "effect"
import { Admin, Jobs, Tenant } from "effect-dgen"
import { TestClock } from "effect/testing"
import type { CronOptions } from "../../src/internal/jobs/schedules/options.ts"
import { hostileValues } from "../support/hostileValues.ts"
import { until, untilTrue } from "../support/until.ts"
import { jumpTo } from "../support/virtualTime.ts"
import { type ListedSchedule, listSchedules } from "./schedules.ts"
import { jobsSuite } from "./suite.ts"
import { acceptNow, allKeys, Data, data, inOtherProcess, openLayer, pass } from "./support.ts"

const { transact } = Tenant
const Work = Jobs.make("work", { data: Data })

const MINUTE = 60_000
const HOUR = 60 * MINUTE
const START = Date.UTC(2030, 0, 15, 12, 0, 30)

const everyHour = { cron: "0 * * * *", data: (occurrence: number) => data(occurrence) }

/** Starts a schedule and waits until it is stored. Returns an effect that stops it. */
const started = (options: CronOptions<typeof Data.Type>) =>
  Effect.gen(function*() {
    const close = yield* openLayer(Work.layerCron("c", options))
    yield* until(allKeys, (rows) => rows.some(({ key }) => Buffer.from(key).includes("cron")))
    return close
  })

/** The occurrences that currently have a job, in ascending order. */
const occurrencesWithJobs = Effect.map(
  transact(Work.list({ limit: 1_000 })),
  ({ items }) => items.map(({ id }) => (id as readonly [string, number])[1]).sort((a, b) => a - b)
)

/** The only schedule in the listing, or undefined. */
const listedSchedule = Effect.map(listSchedules("work"), (all) => {
  assert.isAtMost(all.length, 1)
  return all[0]
})

/** Waits until the listed schedule satisfies `predicate`. */
const untilSchedule = (predicate: (schedule: ListedSchedule | undefined) => boolean) =>
  until(listedSchedule, (schedule) => predicate(schedule))

/** Runs `use` with a logger that collects the log lines, including their causes. */
const withLog = <A, E, R>(use: (lines: ReadonlyArray<string>) => Effect.Effect<A, E, R>) =>
  Effect.suspend(() => {
    const lines: Array<string> = []
    const logger = Logger.map(Logger.formatLogFmt, (line) => void lines.push(line))
    return Effect.provide(use(lines), Logger.layer([logger]))
  })

/** Waits for the next job, finishes it, and returns its occurrence. */
const runNextOccurrence = Effect.gen(function*() {
  const job = Option.getOrThrow(yield* Work.accept())
  const [name, occurrence] = job.id as readonly [string, number]
  assert.strictEqual(name, "c")
  assert.deepStrictEqual(job.data, data(occurrence))
  yield* transact(Work.finish(job))
  return occurrence
})

const hour = (hourOfDay: number) => Date.UTC(2030, 0, 15, hourOfDay)

const HOP = 10 * MINUTE

/** Advances the clock in hops that land on every full hour. Running each poll of these days would be slow on a real store. */
const advanceTo = Effect.fnUntraced(function*(millis: number) {
  const now = yield* Clock.currentTimeMillis
  for (let next = now - now % HOP + HOP; next <= millis; next += HOP) yield* jumpTo(next)
  yield* TestClock.setTime(millis)
})

/** Moves the clock to an occurrence of an hourly schedule, and waits until it is handled. */
const reach = (hourOfDay: number) =>
  Effect.andThen(
    advanceTo(hour(hourOfDay)),
    untilSchedule((schedule) => schedule?.nextMillis === hour(hourOfDay + 1))
  )

jobsSuite("schedules", ({ timed }) => {
  timed(
    "a schedule adds a job at each occurrence, and not earlier",
    START,
    Effect.gen(function*() {
      yield* started(everyHour)
      yield* TestClock.adjust(59 * MINUTE)
      assert.isUndefined(yield* acceptNow(Work))
      yield* TestClock.adjust(MINUTE)
      assert.strictEqual(yield* runNextOccurrence, hour(13))
      yield* TestClock.adjust(HOUR)
      assert.strictEqual(yield* runNextOccurrence, hour(14))
      assert.isUndefined(yield* acceptNow(Work))
    })
  )

  timed(
    "a schedule that runs in several processes adds one job per occurrence",
    START,
    Effect.gen(function*() {
      const all = [started(everyHour), started(everyHour), started(everyHour)]
      yield* all[0]!
      yield* inOtherProcess(Effect.andThen(
        Effect.all(all.slice(1)),
        Effect.gen(function*() {
          for (let hourOfDay = 13; hourOfDay < 20; hourOfDay++) {
            yield* advanceTo(hour(hourOfDay))
            assert.strictEqual(yield* runNextOccurrence, hour(hourOfDay))
          }
        })
      ))
      assert.deepInclude(yield* transact(Work.counts), { pending: 0, running: 0, finished: 7, dead: 0 })
    })
  )

  timed(
    "a schedule whose data function throws any value logs the error and continues with the next occurrence",
    START,
    Effect.gen(function*() {
      for (const kind of Object.keys(hostileValues).filter((_, index) => index % 6 === 0)) {
        const lines: Array<string> = []
        let isBroken = true
        const close = yield* started({
          cron: "* * * * *",
          data: (occurrence) => {
            if (isBroken) throw hostileValues[kind]!()
            return data(occurrence)
          }
        }).pipe(Effect.provide(Logger.layer([
          Logger.make(({ cause, message }) => void lines.push(`${message} ${Cause.pretty(cause)}`))
        ])))
        yield* TestClock.adjust(MINUTE)
        yield* untilTrue(() => lines.some((line) => line.includes("its data could not be produced")))
        assert.isUndefined(yield* acceptNow(Work), kind)
        isBroken = false
        yield* TestClock.adjust(MINUTE)
        assert.strictEqual((yield* runNextOccurrence) % MINUTE, 0, kind)
        yield* close
      }
    })
  )

  timed(
    "a schedule with overlap: skip adds no job until the previous job has ended",
    START,
    Effect.gen(function*() {
      yield* started({ ...everyHour, overlap: "skip" })
      yield* Effect.forEach([13, 14, 15], reach)
      assert.deepStrictEqual(yield* occurrencesWithJobs, [hour(13)])
      yield* runNextOccurrence
      yield* reach(16)
      yield* transact(Work.remove(["c", hour(16)]))
      yield* reach(17)
      assert.deepStrictEqual(yield* occurrencesWithJobs, [hour(13), hour(17)])
    })
  )

  timed(
    "with overlap: skip, a manual run suppresses occurrences, and waits for the previous job",
    START,
    Effect.gen(function*() {
      yield* started({ ...everyHour, overlap: "skip" })
      const [, first] = yield* transact(Admin.schedules.run("work", "c"))
      yield* advanceTo(hour(13))
      yield* untilSchedule((schedule) => schedule?.nextMillis === hour(14))
      const [, second] = yield* transact(Admin.schedules.run("work", "c"))
      yield* pass("1 minute")
      assert.deepStrictEqual(yield* occurrencesWithJobs, [first])
      assert.strictEqual(yield* runNextOccurrence, first)
      assert.strictEqual(yield* runNextOccurrence, second)
      yield* advanceTo(hour(14))
      assert.strictEqual(yield* runNextOccurrence, hour(14))
    })
  )

  timed(
    "with overlap: skip, older jobs that were requeued suppress occurrences until all have ended",
    START,
    Effect.gen(function*() {
      const Once = Jobs.make("work", { data: Data, maxAttempts: 1 })
      yield* started({ ...everyHour, overlap: "skip" })
      for (const hourOfDay of [13, 14, 15]) {
        yield* reach(hourOfDay)
        yield* transact(Once.fail(Option.getOrThrow(yield* Once.accept()), "broken"))
      }
      yield* transact(Effect.forEach([14, 13], (at) => Work.resubmit(["c", hour(at)]), { concurrency: 2 }))
      for (const hourOfDay of [16, 17]) yield* Effect.andThen(reach(hourOfDay), runNextOccurrence)
      yield* reach(18)
      yield* runNextOccurrence
      yield* Work.requeueAll()
      yield* reach(19)
      assert.deepStrictEqual(yield* occurrencesWithJobs, [13, 14, 15, 18].map(hour))
    })
  )

  const policies = [
    ["latest", 45 * MINUTE, [hour(17)]],
    [undefined, 45 * MINUTE, [hour(17)]],
    ["all", 45 * MINUTE, [hour(13), hour(14), hour(15), hour(16), hour(17)]],
    ["skip", 45 * MINUTE, []],
    ["skip", MINUTE / 2, [hour(17)]]
  ] as const
  for (const [missed, lateMillis, expected] of policies) {
    timed(
      `a schedule applies the missed policy (${missed ?? "default"}) when it restarts ${
        lateMillis / MINUTE
      } minutes after an occurrence`,
      START,
      Effect.gen(function*() {
        const close = yield* started({ ...everyHour, missed })
        yield* close
        yield* jumpTo(hour(17) + lateMillis)
        // The next occurrence runs on time. All missed occurrences have been handled by then.
        yield* started({ ...everyHour, missed })
        const found: Array<number> = []
        for (let i = 0; i < expected.length; i++) found.push(yield* runNextOccurrence)
        assert.deepStrictEqual(found, [...expected])
        yield* advanceTo(hour(18))
        assert.strictEqual(yield* runNextOccurrence, hour(18))
        assert.isUndefined(yield* acceptNow(Work))
      })
    )
  }

  timed(
    "a handled occurrence is not repeated after a restart, even if its job was removed",
    START,
    Effect.gen(function*() {
      const close = yield* started(everyHour)
      yield* advanceTo(hour(13))
      assert.strictEqual(yield* runNextOccurrence, hour(13))
      yield* transact(Work.remove(["c", hour(13)]))
      yield* close
      yield* started({ ...everyHour, missed: "all" })
      yield* advanceTo(hour(14))
      assert.strictEqual(yield* runNextOccurrence, hour(14))
      assert.deepInclude(yield* transact(Work.counts), { pending: 0, running: 0, finished: 1, dead: 0 })
    })
  )

  timed(
    "a schedule follows daylight saving time in its time zone",
    Date.UTC(2030, 2, 29, 12),
    Effect.gen(function*() {
      const nineInBerlin = { cron: "0 9 * * *", timeZone: "Europe/Berlin", data: everyHour.data }
      yield* started(nineInBerlin)
      // Daylight saving time begins on March 31.
      for (const [day, utcHour] of [[30, 8], [31, 7], [32, 7]] as const) {
        yield* advanceTo(Date.UTC(2030, 2, day, utcHour))
        assert.strictEqual(yield* runNextOccurrence, Date.UTC(2030, 2, day, utcHour))
      }
    })
  )

  timed(
    "a schedule accepts a Cron value and uses it unchanged",
    START,
    Effect.gen(function*() {
      yield* started({ ...everyHour, cron: Cron.parseUnsafe("15 * * * * *", "UTC") })
      yield* TestClock.setTime(START + 45_000)
      assert.strictEqual(yield* runNextOccurrence, START + 45_000)
    })
  )

  const changed = [
    ["cron expression", { cron: "0 12 * * *" }, Date.UTC(2030, 0, 16, 12)],
    ["time zone", { cron: "0 9 * * *", timeZone: "America/New_York" }, Date.UTC(2030, 0, 16, 14)],
    ["onDstGap option", { cron: "0 9 * * *", onDstGap: "skip" }, Date.UTC(2030, 0, 16, 9)]
  ] as const
  for (const missed of ["latest", "all", "skip"] as const) {
    for (const [description, options, expected] of changed) {
      timed(
        `a schedule whose ${description} changed starts from the current time (missed: ${missed})`,
        START,
        Effect.gen(function*() {
          const close = yield* started({ cron: "0 9 * * *", missed, data: everyHour.data })
          yield* close
          yield* jumpTo(Date.UTC(2030, 0, 15, 15))
          yield* openLayer(Work.layerCron("c", { ...options, missed, data: everyHour.data }))
          yield* untilSchedule((schedule) => schedule?.nextMillis === expected)
          yield* advanceTo(expected)
          assert.strictEqual(yield* runNextOccurrence, expected)
          assert.isUndefined(yield* acceptNow(Work))
        })
      )
    }
    timed(
      `a schedule that is restarted after months starts from the current time (missed: ${missed})`,
      START,
      Effect.gen(function*() {
        const close = yield* started({ ...everyHour, missed })
        yield* close
        yield* jumpTo(Date.UTC(2030, 3, 15, 12, 10))
        yield* started({ ...everyHour, missed })
        yield* untilSchedule((schedule) => schedule?.nextMillis === Date.UTC(2030, 3, 15, 13))
        yield* advanceTo(Date.UTC(2030, 3, 15, 13))
        assert.strictEqual(yield* runNextOccurrence, Date.UTC(2030, 3, 15, 13))
        assert.isUndefined(yield* acceptNow(Work))
      })
    )
    timed(
      `a schedule recovers from a clock that was two years ahead for five minutes (missed: ${missed})`,
      START,
      withLog((lines) =>
        Effect.gen(function*() {
          const options = { ...everyHour, missed }
          yield* yield* started(options)
          yield* jumpTo(Date.UTC(2032, 0, 15, 12, 57))
          const close = yield* started(options)
          yield* untilSchedule((schedule) => schedule?.nextMillis === Date.UTC(2032, 0, 15, 13))
          yield* advanceTo(Date.UTC(2032, 0, 15, 13))
          assert.strictEqual(yield* runNextOccurrence, Date.UTC(2032, 0, 15, 13))
          yield* advanceTo(Date.UTC(2032, 0, 15, 13, 2))
          yield* untilSchedule((schedule) => schedule?.nextMillis === Date.UTC(2032, 0, 15, 14))
          yield* close
          yield* jumpTo(START + 5 * MINUTE)
          yield* started(options)
          yield* untilSchedule((schedule) => schedule?.nextMillis === hour(13))
          yield* untilTrue(() =>
            lines.some((line) => line.includes("a clock was wrong") && line.includes("2032-01-15T14:00"))
          )
          yield* advanceTo(hour(13))
          assert.strictEqual(yield* runNextOccurrence, hour(13))
          assert.deepStrictEqual(yield* occurrencesWithJobs, [hour(13), Date.UTC(2032, 0, 15, 13)])
        })
      )
    )
  }

  timed(
    "a schedule continues after the fast clock of its own process is corrected",
    START,
    Effect.gen(function*() {
      yield* started(everyHour)
      yield* advanceTo(Date.UTC(2030, 0, 16, 12, 57))
      yield* untilSchedule((schedule) => schedule?.nextMillis === Date.UTC(2030, 0, 16, 13))
      yield* TestClock.setTime(START)
      // The test clock sleeps until an absolute time, whereas a real sleep would elapse. A manual run wakes the
      // schedule.
      yield* transact(Admin.schedules.run("work", "c"))
      yield* untilSchedule((schedule) => schedule?.nextMillis === hour(13))
      yield* advanceTo(hour(13))
      yield* untilSchedule((schedule) => schedule?.lastMillis === hour(13))
    })
  )

  timed(
    "during a rolling deploy, the old and the new cron expression both add their jobs",
    START,
    Effect.gen(function*() {
      yield* started({ ...everyHour, cron: "0 * * * *" })
      const Later = Work.layerCron("c", { ...everyHour, cron: "30 * * * *" })
      yield* inOtherProcess(Effect.gen(function*() {
        yield* openLayer(Later)
        yield* untilSchedule((schedule) => schedule?.cron === "30 * * * *")
        for (const hourOfDay of [12.5, 13, 13.5, 14, 14.5, 15]) {
          yield* advanceTo(START + (hourOfDay - 12) * HOUR)
          assert.strictEqual(yield* runNextOccurrence, Date.UTC(2030, 0, 15) + hourOfDay * HOUR)
        }
      }))
      assert.isUndefined(yield* acceptNow(Work))
    })
  )

  const bad = {
    throws: () => {
      throw new Error("data is unavailable")
    },
    "returns invalid data": () => 5 as any
  }
  for (const missed of ["latest", "all"] as const) {
    for (const [description, badData] of Object.entries(bad)) {
      timed(
        `a data function that ${description} for one occurrence is logged, and other occurrences run (missed: ${missed})`,
        START,
        withLog((lines) =>
          Effect.gen(function*() {
            const makeData = (occurrence: number) => occurrence === hour(14) ? badData() : data(occurrence)
            const close = yield* started({ cron: "0 * * * *", missed, data: makeData })
            if (missed === "all") yield* close
            yield* jumpTo(hour(13))
            if (missed === "latest") assert.strictEqual(yield* runNextOccurrence, hour(13))
            yield* advanceTo(hour(14))
            yield* pass("1 minute")
            if (missed === "latest") yield* untilSchedule((schedule) => schedule?.lastMillis === hour(14))
            yield* advanceTo(hour(15))
            if (missed === "all") yield* started({ cron: "0 * * * *", missed, data: makeData })
            yield* untilSchedule((schedule) => schedule?.lastMillis === hour(15))
            assert.deepStrictEqual(yield* occurrencesWithJobs, [hour(13), hour(15)])
            const isReport = (line: string) => line.includes("level=ERROR") && line.includes("2030-01-15T14:00:00.000Z")
            yield* untilTrue(() => lines.some(isReport))
            assert.strictEqual(lines.filter(isReport).length, 1, lines.join("\n"))
          })
        )
      )
    }
  }

  for (const [missedLimit, count] of [[undefined, 1_000], [150, 150]] as const) {
    timed(
      `catching up on all missed occurrences is bounded by missedLimit (${missedLimit ?? "default"})`,
      START,
      withLog((lines) =>
        Effect.gen(function*() {
          const everySecond = { cron: "* * * * * *", missed: "all", missedLimit, data: everyHour.data } as const
          yield* yield* started(everySecond)
          const now = START + 7 * 24 * HOUR
          yield* jumpTo(now)
          yield* started(everySecond)
          yield* untilSchedule((schedule) => schedule?.lastMillis === now)
          const expected = Array.from({ length: count }, (_, i) => now - (count - 1 - i) * 1_000)
          assert.deepStrictEqual(yield* occurrencesWithJobs, expected)
          yield* untilTrue(() => lines.some((line) => line.includes(`missedLimit: ${count}`)))
        })
      )
    )
  }

  for (const missed of ["latest", "all", "skip"] as const) {
    timed(
      `occurrences in a daylight saving gap add a single job (missed: ${missed})`,
      Date.UTC(2027, 2, 28, 0, 45),
      Effect.gen(function*() {
        const options = { cron: "*/30 0-2 * * *", timeZone: "Europe/Rome", missed, data: everyHour.data }
        yield* yield* started(options)
        yield* jumpTo(Date.UTC(2027, 2, 28, 1, 0, 20))
        yield* started(options)
        assert.strictEqual(yield* runNextOccurrence, Date.UTC(2027, 2, 28, 1))
        assert.isUndefined(yield* acceptNow(Work))
        assert.strictEqual((yield* listedSchedule)!.nextMillis, Date.UTC(2027, 2, 28, 22))
      })
    )
  }

  timed(
    "schedules are listed with their last and next occurrence",
    START,
    Effect.gen(function*() {
      assert.deepStrictEqual(yield* listSchedules("work"), [])
      yield* started({ ...everyHour, cron: "@hourly", timeZone: "Europe/Rome" })
      const schedule = { name: "c", cron: "@hourly", timeZone: "Europe/Rome", isPaused: false }
      assert.deepStrictEqual(yield* listedSchedule, { ...schedule, lastMillis: undefined, nextMillis: hour(13) })
      yield* advanceTo(hour(13))
      assert.strictEqual(yield* runNextOccurrence, hour(13))
      assert.deepStrictEqual(yield* listedSchedule, { ...schedule, lastMillis: hour(13), nextMillis: hour(14) })
    })
  )

  timed(
    "a paused schedule adds no jobs in any process, and does not catch up when it is resumed",
    START,
    Effect.gen(function*() {
      const close = yield* started({ ...everyHour, missed: "all" })
      yield* transact(Admin.schedules.pause("work", "c"))
      yield* advanceTo(hour(14))
      yield* close
      yield* started({ ...everyHour, missed: "all" })
      yield* pass("1 minute")
      const paused = yield* listedSchedule
      assert.deepStrictEqual([paused?.isPaused, paused?.nextMillis], [true, undefined])
      yield* advanceTo(hour(15) + MINUTE)
      yield* transact(Admin.schedules.resume("work", "c"))
      yield* untilSchedule((schedule) => schedule?.nextMillis === hour(16))
      assert.deepStrictEqual(yield* occurrencesWithJobs, [])
      yield* advanceTo(hour(16))
      assert.strictEqual(yield* runNextOccurrence, hour(16))
    })
  )

  timed(
    "a schedule can be run manually, even while paused, without affecting its regular occurrences",
    START,
    Effect.gen(function*() {
      yield* started(everyHour)
      for (const isPaused of [false, true]) {
        if (isPaused) yield* transact(Admin.schedules.pause("work", "c"))
        const [first, second] = yield* transact(
          Effect.all([Admin.schedules.run("work", "c"), Admin.schedules.run("work", "c")])
        )
        assert.notDeepEqual(first, second)
        assert.strictEqual(yield* runNextOccurrence, first[1])
        assert.strictEqual(yield* runNextOccurrence, second[1])
        yield* TestClock.setTime(START + MINUTE)
      }
      yield* transact(Admin.schedules.resume("work", "c"))
      yield* untilSchedule((schedule) => schedule?.nextMillis === hour(13))
      yield* advanceTo(hour(13))
      assert.strictEqual(yield* runNextOccurrence, hour(13))
    })
  )

  timed(
    "a manual run that is requested while no process runs the schedule starts with the next process",
    START,
    Effect.gen(function*() {
      yield* yield* started(everyHour)
      const [, requested] = yield* transact(Admin.schedules.run("work", "c"))
      yield* TestClock.setTime(START + MINUTE)
      yield* openLayer(Work.layerCron("c", everyHour))
      assert.strictEqual(yield* runNextOccurrence, requested)
    })
  )

  timed(
    "a schedule that is reset starts from the current time",
    START,
    Effect.gen(function*() {
      yield* yield* started({ ...everyHour, missed: "all" })
      yield* jumpTo(hour(15) + MINUTE)
      yield* transact(Admin.schedules.reset("work", "c"))
      yield* openLayer(Work.layerCron("c", { ...everyHour, missed: "all" }))
      yield* untilSchedule((schedule) => schedule?.nextMillis === hour(16))
      assert.deepStrictEqual(yield* occurrencesWithJobs, [])
    })
  )

  timed(
    "a removed schedule adds no jobs until a layer with its name is started",
    START,
    Effect.gen(function*() {
      yield* started(everyHour)
      yield* transact(Admin.schedules.remove("work", "c"))
      assert.isUndefined(yield* listedSchedule)
      yield* advanceTo(hour(14))
      yield* pass("2 minutes")
      assert.deepStrictEqual(yield* occurrencesWithJobs, [])
      assert.isUndefined(yield* listedSchedule)
      yield* inOtherProcess(Effect.gen(function*() {
        yield* started(everyHour)
        yield* untilSchedule((schedule) => schedule?.nextMillis === hour(15))
        yield* advanceTo(hour(15))
        assert.strictEqual(yield* runNextOccurrence, hour(15))
      }))
    })
  )

  timed(
    "Admin.schedules.list pages through the schedules in name order",
    START,
    Effect.gen(function*() {
      for (const name of ["c", "a", "b"]) yield* openLayer(Work.layerCron(name, everyHour))
      yield* until(listSchedules("work"), (all) => all.length === 3)
      const first = yield* transact(Admin.schedules.list("work", { limit: 2 }))
      const second = yield* transact(Admin.schedules.list("work", { limit: 2, cursor: first.cursor }))
      assert.deepStrictEqual([first, second].map(({ items }) => items.map(({ name }) => name)), [["a", "b"], ["c"]])
      assert.isUndefined(second.cursor)
    })
  )

  timed(
    "admin operations on a missing schedule fail with NameNotFound",
    START,
    Effect.gen(function*() {
      yield* started(everyHour)
      const { pause, remove, reset, resume, run } = Admin.schedules
      const changes = [pause, resume, reset, run, remove]
      for (const change of changes) {
        const error = yield* Effect.flip(transact(Effect.asVoid(change("work", "none"))))
        assert.deepInclude(error, { _tag: "NameNotFound", kind: "schedule" })
        assert.include(error.message, "\"none\"")
      }
    })
  )
})
