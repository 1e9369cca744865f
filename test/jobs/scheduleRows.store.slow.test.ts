/**
 * Tests schedules whose stored row is corrupt, or was written under another clock, for another expression or by an
 * admin operation.
 */
import { assert } from "@effect/vitest"
import { Effect, Layer, Logger, Scope } from "effect"
import { Admin, Jobs, Tenant } from "effect-dgen"
import { TestClock } from "effect/testing"
import { packValue, unpackValue } from "../../src/internal/base/encoding/codec.ts"
import { Schedules } from "../../src/internal/jobs/storage/scheduleRow.ts"
import { CurrentTenant } from "../../src/internal/store/tenant/service.ts"
import { overwrite } from "../server/support.ts"
import { until, untilTrue } from "../support/until.ts"
import { listSchedules } from "./schedules.ts"
import { jobsSuite } from "./suite.ts"
import { allKeys, Data, data, inOtherProcess, openLayer, pass } from "./support.ts"

const { transact } = Tenant
const Work = Jobs.make("work", { data: Data, retention: 0 })

const MINUTE = 60_000
const HOUR = 60 * MINUTE
const DAY = 24 * HOUR
const START = Date.UTC(2030, 0, 15, 12, 0, 30)
const hour = (hourOfDay: number) => Date.UTC(2030, 0, 15, hourOfDay)

const everyHour = (missed: "latest" | "all" | "skip" = "latest") => ({
  cron: "0 * * * *",
  missed,
  data: (occurrence: number) => data(occurrence)
})

const rowKey = Effect.map(CurrentTenant, ({ prefix }) => Schedules.in(prefix, ["work"]).pack(["c"]))

/** The decoded fields of the schedule's stored row. */
const stored = Effect.gen(function*() {
  const key = Buffer.from(yield* rowKey)
  const row = (yield* allKeys).find((row) => key.equals(row.key))
  return row === undefined ? undefined : (unpackValue(row.value) as { success?: unknown }).success
})

const write = (value: Uint8Array) => Effect.flatMap(rowKey, (key) => overwrite([{ op: "set", key, value }]))

const next = Effect.map(listSchedules("work"), ([schedule]) => schedule?.nextMillis)

const untilNext = (occurrence: number) =>
  Effect.repeat(Effect.andThen(pass(1), next), { until: (found) => found === occurrence })

/**
 * Starts a worker and returns the occurrences that it has run. The jobs themselves are removed as soon as they finish.
 */
const processed = Effect.map(
  Effect.suspend(() => {
    const occurrences: Array<number> = []
    return Effect.as(
      openLayer(
        Work.layerWorker(({ id }) => Effect.sync(() => void occurrences.push((id as readonly [string, number])[1])))
      ),
      occurrences
    )
  }),
  (occurrences) => occurrences
)

/** Advances the clock until `count` occurrences have run. */
const untilProcessed = (occurrences: ReadonlyArray<number>, count: number) =>
  Effect.repeat(Effect.andThen(pass(1), Effect.sync(() => occurrences.length)), {
    until: (processed) => processed >= count
  })

const withLog = <A, E, R>(use: (lines: ReadonlyArray<string>) => Effect.Effect<A, E, R>) =>
  Effect.suspend(() => {
    const lines: Array<string> = []
    const logger = Logger.map(Logger.formatLogFmt, (line) => void lines.push(line))
    return Effect.provide(use(lines), Logger.layer([logger]))
  })

jobsSuite("schedule rows", ({ dated, timed }) => {
  for (const missed of ["latest", "all", "skip"] as const) {
    dated(
      `a running schedule adds no jobs for the skipped time when its clock jumps two years ahead (missed: ${missed})`,
      START,
      (clock) =>
        withLog((lines) =>
          Effect.gen(function*() {
            const occurrences = yield* processed
            yield* openLayer(Work.layerCron("c", everyHour(missed)))
            yield* untilNext(hour(13))
            clock.aheadMillis += 730 * DAY
            yield* pass("1 minute")
            yield* untilNext(hour(13) + 730 * DAY)
            yield* untilTrue(() => lines.some((line) => line.includes("no process has run it since 2030-01-15")))
            clock.aheadMillis -= 730 * DAY
            yield* pass("1 minute")
            yield* untilNext(hour(13))
            yield* TestClock.setTime(hour(13))
            yield* untilProcessed(occurrences, 1)
            assert.deepStrictEqual(occurrences, [hour(13)])
          })
        )
    )
  }

  timed(
    "a process with a wrong clock neither suppresses nor adds occurrences for other processes",
    START,
    Effect.gen(function*() {
      const occurrences = yield* processed
      yield* openLayer(Work.layerCron("c", everyHour()))
      yield* untilNext(hour(13))
      for (const hourOfDay of [13, 14]) {
        // Simulates the write of the process with the wrong clock before each occurrence.
        const fields = [...(yield* stored) as Array<unknown>]
        fields[4] = hour(hourOfDay) + 730 * DAY
        fields[6] = hour(hourOfDay + 1) + 730 * DAY
        fields[7] = hour(hourOfDay) + 730 * DAY
        yield* write(packValue(fields))
        yield* TestClock.setTime(hour(hourOfDay))
        yield* untilNext(hour(hourOfDay + 1))
        yield* untilProcessed(occurrences, hourOfDay - 12)
      }
      assert.deepStrictEqual(occurrences, [hour(13), hour(14)])
    })
  )

  timed(
    "an occurrence shared by the old and new expression in a deploy adds one job, even with a retention of 0",
    START,
    Effect.gen(function*() {
      const occurrences = yield* processed
      yield* openLayer(Work.layerCron("c", everyHour()))
      yield* untilNext(hour(13))
      const { path } = yield* CurrentTenant
      const otherProcess = yield* Layer.buildWithScope(Layer.fresh(Tenant.layer(path)), yield* Effect.scope)
      yield* Effect.provideContext(
        openLayer(Work.layerCron("c", { ...everyHour(), cron: "*/30 * * * *" })),
        otherProcess
      ).pipe(Effect.provideService(Scope.Scope, yield* Effect.scope))
      yield* untilNext(hour(12) + 30 * MINUTE)
      for (const half of [25, 26, 27, 28]) {
        yield* TestClock.setTime(hour(0) + half * 30 * MINUTE)
        yield* untilProcessed(occurrences, half - 24)
        yield* Effect.repeat(pass(1), { times: 5 })
      }
      assert.deepStrictEqual(occurrences, [25, 26, 27, 28].map((half) => hour(0) + half * 30 * MINUTE))
    })
  )

  /** Runs an old and a new expression together, and stops the old one after it has added a job. Returns the new one's stop. */
  const deploy = Effect.gen(function*() {
    const { path } = yield* CurrentTenant
    const Old = Work.layerCron("c", { ...everyHour(), cron: "*/5 * * * *" })
    const stopOld = yield* openLayer(Layer.provide(Old, Layer.fresh(Tenant.layer(path))))
    yield* untilNext(hour(12) + 5 * MINUTE)
    const stopNew = yield* openLayer(Work.layerCron("c", everyHour()))
    yield* untilNext(hour(13))
    yield* pass("6 minutes")
    yield* stopOld
    return stopNew
  })

  timed(
    "after a rolling deploy, the first occurrence of the new expression is caught up",
    START,
    Effect.gen(function*() {
      const occurrences = yield* processed
      const stop = yield* deploy
      yield* pass("10 minutes")
      assert.strictEqual(yield* next, hour(13))
      yield* stop
      yield* TestClock.setTime(hour(13) + 2 * MINUTE)
      yield* openLayer(Layer.fresh(Work.layerCron("c", everyHour())))
      yield* pass("1 minute")
      assert.deepStrictEqual(occurrences, [hour(12) + 5 * MINUTE, hour(13)])
    })
  )

  /** Runs an expression in another process, and returns its stop. */
  const start = Effect.fnUntraced(function*(cron: string, options?: { readonly catchUpWindow: number }) {
    const Process = Layer.fresh(Tenant.layer((yield* CurrentTenant).path))
    const Cron = Work.layerCron("c", { ...everyHour("all"), cron, ...options })
    return yield* Effect.tap(openLayer(Layer.provide(Cron, Process)), pass("1 second"))
  })

  for (const cause of ["a rollback", "its catch-up window"]) {
    timed(
      `no expression repeats what another one handled before it restarted after ${cause}`,
      START,
      Effect.gen(function*() {
        const occurrences = yield* processed
        const stop = yield* start("*/2 * * * *")
        yield* Effect.all([Effect.flatten(start("2 * * * *")), pass("4 minutes"), stop])
        if (cause === "a rollback") yield* Effect.asVoid(start("0 0 * * *"))
        yield* pass("6 minutes")
        yield* Effect.all([start("*/2 * * * *", { catchUpWindow: MINUTE }), start("2 * * * *"), pass("10 seconds")])
        assert.deepStrictEqual(occurrences, [hour(12) + 2 * MINUTE, hour(12) + 4 * MINUTE])
      })
    )
  }

  /** The new expression is down from 12:00:30 for `minutes`, while the old one runs. Returns the minutes after 12:00 with jobs. */
  const outage = Effect.fnUntraced(function*(oldCron: string, newCron: string, minutes: number) {
    const occurrences = yield* processed
    yield* Effect.asVoid(start(oldCron))
    yield* Effect.flatten(start(newCron))
    yield* pass(minutes * MINUTE)
    yield* Effect.andThen(start(newCron), pass("10 seconds"))
    return occurrences.map((millis) => (millis - hour(12)) / MINUTE).sort((a, b) => a - b)
  })

  const outages = [
    ["adds no job", "0 0 * * *", "2 * * * *", [2]],
    ["adds a later job", "3 * * * *", "2 * * * *", [2, 3]],
    ["handles some of its occurrences", "*/2 12 * * *", "1,2,3,4 * * * *", [1, 2, 3, 4, 6]]
  ] as const
  for (const [description, oldCron, newCron, expected] of outages) {
    timed(
      `each occurrence gets one job if the new expression is down while the old one ${description}`,
      START,
      Effect.map(outage(oldCron, newCron, 6), (minutes) => assert.deepStrictEqual(minutes, [...expected]))
    )
  }

  timed(
    "a catch-up of several transactions repeats no occurrence that the old expression has handled",
    START,
    Effect.map(outage("* * * * *", "* 1-3 * * * *", 4), (minutes) => {
      assert.deepStrictEqual(minutes, Array.from({ length: 181 }, (_, second) => (60 + second) / 60))
    })
  )

  timed(
    "an expression that returns long after a rollback logs the occurrences that it skips",
    START,
    withLog((lines) =>
      Effect.map(outage("0 0 * * *", "*/2 * * * *", 64), (minutes) => {
        assert.deepStrictEqual(minutes, [])
        assert.match(lines.join(), /left out \d+ missed occurrences, from 2030-01-15T12:02:00.000Z to 2030-01-15T13:04/)
      })
    )
  )

  for (const isReset of [false, true]) {
    timed(
      `a restart right after a rolling deploy ${isReset ? "and a reset does not catch up" : "catches up"}`,
      START,
      Effect.gen(function*() {
        const occurrences = yield* processed
        yield* Effect.flatten(deploy)
        yield* TestClock.setTime(hour(13) + 2 * MINUTE)
        if (isReset) yield* transact(Admin.schedules.reset("work", "c"))
        yield* openLayer(Work.layerCron("c", everyHour()))
        yield* pass("1 minute")
        assert.deepStrictEqual(occurrences.slice(1), isReset ? [] : [hour(13)])
      })
    )
  }

  timed(
    "an occurrence of both expressions that passes between the old process and the new one gets its job",
    START,
    Effect.gen(function*() {
      const occurrences = yield* processed
      const stop = yield* openLayer(Work.layerCron("c", everyHour()))
      yield* Effect.all([untilNext(hour(13)), stop, TestClock.setTime(hour(13) + MINUTE)])
      yield* openLayer(Work.layerCron("c", { ...everyHour("all"), cron: "*/30 * * * *" }))
      yield* pass("1 minute")
      assert.deepStrictEqual(occurrences, [hour(13)])
    })
  )

  timed(
    "a rollback does not catch up the time in which another expression ran",
    START,
    Effect.gen(function*() {
      const occurrences = yield* processed
      for (const [cron, minutes] of [["0 * * * *", 1], ["0 0 * * *", 70], ["0 * * * *", 1]] as const) {
        const stop = yield* openLayer(Work.layerCron("c", { ...everyHour("all"), cron }))
        yield* Effect.andThen(pass(minutes * MINUTE), stop)
      }
      assert.deepStrictEqual(occurrences, [])
    })
  )

  timed(
    "a schedule that is paused right after a rolling deploy does not catch up when it is resumed",
    START,
    Effect.gen(function*() {
      const occurrences = yield* processed
      yield* Effect.asVoid(deploy)
      yield* transact(Admin.schedules.pause("work", "c"))
      yield* pass("1 hour")
      yield* transact(Admin.schedules.resume("work", "c"))
      yield* pass("1 minute")
      assert.deepStrictEqual(occurrences, [hour(12) + 5 * MINUTE])
    })
  )

  timed(
    "a removed schedule does not catch up when a deploy starts it again with another expression",
    START,
    Effect.gen(function*() {
      const [occurrences, { path }] = [yield* processed, yield* CurrentTenant]
      const Old = Work.layerCron("c", { ...everyHour(), missed: "all" })
      yield* openLayer(Layer.provide(Old, Layer.fresh(Tenant.layer(path))))
      yield* untilNext(hour(13))
      yield* transact(Admin.schedules.remove("work", "c"))
      yield* pass("3 hours")
      yield* openLayer(Work.layerCron("c", { ...everyHour(), cron: "0 0 * * *" }))
      // This wakes the old process.
      yield* Effect.all([pass("1 minute"), transact(Admin.schedules.resume("work", "c")), pass("1 minute")])
      assert.deepStrictEqual(occurrences, [])
    })
  )

  const damaged: { readonly [description: string]: Uint8Array } = {
    "nothing": new Uint8Array(0),
    "garbage": Uint8Array.of(0xc1, 1),
    "a value that is not a list": packValue("row"),
    "an empty list": packValue([]),
    "out-of-range times": packValue([
      1,
      "x",
      "0 * * * *",
      "UTC",
      1e300,
      null,
      1e300,
      0,
      false,
      [],
      null,
      null,
      0,
      [],
      "salt",
      1,
      "all",
      1
    ])
  }
  for (const [description, value] of Object.entries(damaged)) {
    timed(
      `a schedule continues when its row is overwritten with ${description}`,
      START,
      withLog((lines) =>
        Effect.gen(function*() {
          const occurrences = yield* processed
          yield* openLayer(Work.layerCron("c", everyHour()))
          yield* untilNext(hour(13))
          yield* write(value)
          assert.deepStrictEqual(yield* listSchedules("work"), [])
          yield* TestClock.setTime(hour(13))
          yield* untilNext(hour(14))
          yield* untilProcessed(occurrences, 1)
          assert.deepStrictEqual(occurrences, [hour(13)])
          yield* untilTrue(() => lines.some((line) => line.includes("cannot be read")))
        })
      )
    )
  }

  for (const daysAhead of [730, -1, -0.1]) {
    timed(
      `a schedule that is reset from a clock that is off by ${daysAhead} days starts from the current time`,
      START,
      Effect.gen(function*() {
        const occurrences = yield* processed
        yield* openLayer(Work.layerCron("c", everyHour("all")))
        yield* untilNext(hour(13))
        const identity = ((yield* stored) as Array<unknown>)[1]
        const then = START + daysAhead * DAY
        // Simulates `Admin.schedules.reset` in the process with the wrong clock.
        const row = [1, identity, "0 * * * *", "UTC", then, null, null, then, false, [], null, null, 0, [], "salt"]
        yield* write(packValue([...row, 30 * DAY, "all", 1_000]))
        yield* inOtherProcess(transact(Admin.schedules.run("work", "c")))
        yield* untilNext(hour(13))
        yield* untilProcessed(occurrences, 1)
        yield* TestClock.setTime(hour(13))
        yield* untilNext(hour(14))
        yield* untilProcessed(occurrences, 2)
        assert.deepStrictEqual(occurrences.slice(1), [hour(13)])
      })
    )
  }

  timed(
    "each manual run of a schedule adds a job, even when the clock does not advance",
    START,
    Effect.gen(function*() {
      const Retained = Jobs.make("work", { data: Data })
      yield* openLayer(Retained.layerCron("c", everyHour()))
      yield* untilNext(hour(13))
      const requested: Array<number> = []
      for (let i = 0; i < 3; i++) {
        requested.push((yield* transact(Admin.schedules.run("work", "c")))[1])
        yield* until(transact(Retained.counts), ({ pending }) => pending === i + 1)
      }
      assert.strictEqual(new Set(requested).size, 3)
    })
  )
})
