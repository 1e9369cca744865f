/** Tests the occurrences of cron expressions and fixed intervals. */
import { assert, describe, it } from "@effect/vitest"
import { Cron, Result } from "effect"
import {
  type CronExpressionOptions,
  parseCronExpression,
  recurrenceOfIdentity,
  recurrenceOfSource
} from "../../../src/internal/base/recurrence/cronExpression.ts"
import { exceedsClockSkew } from "../../../src/internal/base/recurrence/missed.ts"
import {
  fixedInterval,
  latestOccurrence,
  occurrencesBetween,
  type RecurrenceRule
} from "../../../src/internal/base/recurrence/occurrences.ts"
import { byTier } from "../../support/tier.ts"

const MINUTE = 60_000
const HOUR = 60 * MINUTE
const DAY = 24 * HOUR

const parseRule = (
  cron: string | Cron.Cron,
  timeZone?: string,
  options: Partial<CronExpressionOptions> = {}
): RecurrenceRule => Result.getOrThrow(parseCronExpression({ cron, timeZone, ...options })).recurrence

const iso = (millis: number) => new Date(millis).toISOString().replace(":00.000Z", "Z")

/** Returns the occurrences from `from` (inclusive) to `to` (exclusive). */
const between = (occurrences: RecurrenceRule, from: string, to: string) =>
  occurrencesBetween(occurrences, Date.parse(from) - 1, Date.parse(to) - 1, 10_000).map(iso)

// Reference implementation, which checks every minute.

const formats = new Map<string, Intl.DateTimeFormat>()

/** Returns the wall-clock time in a zone, as the timestamp at which UTC shows the same time. */
const wallClockAt = (zone: string, millis: number): number => {
  let format = formats.get(zone)
  if (format === undefined) {
    const parts = { year: "numeric", month: "2-digit", day: "2-digit", hour: "2-digit", minute: "2-digit" } as const
    formats.set(zone, format = new Intl.DateTimeFormat("sv-SE", { timeZone: zone, ...parts }))
  }
  return Date.parse(`${format.format(millis).replace(" ", "T")}Z`)
}

interface ClockSample {
  readonly at: number
  readonly wall: number
}

const sampleEveryMinute = (zone: string, from: number, to: number): ReadonlyArray<ClockSample> => {
  const all: Array<ClockSample> = []
  for (let at = from; at < to; at += MINUTE) all.push({ at, wall: wallClockAt(zone, at) })
  return all
}

/** Returns the occurrences of an expression without a seconds field by checking every minute. */
const bruteForceOccurrences = (text: string, all: ReadonlyArray<ClockSample>): ReadonlyArray<number> => {
  const cron = Cron.parseUnsafe(text, "UTC")
  const hasWildcardHour = text.split(" ")[1]!.startsWith("*")
  const seenWallTimes = new Set<number>()
  const occurrences = new Set<number>()
  for (const [i, { at, wall }] of all.entries()) {
    const before = all[i - 1]
    if (!hasWildcardHour && before !== undefined) {
      for (let skipped = before.wall + MINUTE; skipped < wall; skipped += MINUTE) {
        if (Cron.match(cron, skipped)) occurrences.add(at)
      }
    }
    if (Cron.match(cron, wall) && (hasWildcardHour || !seenWallTimes.has(wall))) occurrences.add(at)
    seenWallTimes.add(wall)
  }
  return Array.from(occurrences).sort((a, b) => a - b)
}

/** Returns the times in a year at which the UTC offset of a zone changes. */
const findOffsetTransitions = (zone: string, year: number): ReadonlyArray<number> => {
  const changes: Array<number> = []
  const offset = (at: number) => wallClockAt(zone, at) - at
  let before = offset(Date.UTC(year, 0))
  for (let day = Date.UTC(year, 0); day < Date.UTC(year + 1, 0); day += DAY) {
    const after = offset(day + DAY)
    if (before === after) continue
    before = after
    for (let at = day; at < day + DAY; at += HOUR / 2) {
      if (offset(at) !== offset(at + HOUR / 2)) changes.push(at + HOUR / 2)
    }
  }
  return changes
}

const EXPRESSIONS = [
  "*/15 * * * *",
  "*/30 0-2 * * *",
  "30 2 * * *",
  "0 0 * * *",
  "15,45 1,2,3 * * *",
  "0 */2 * * *",
  "59 23 * * *",
  "7 */3 * * 0",
  "0-10 2 * * *",
  "20 1 * * 6,0",
  "0 3 1-7 * 0"
]

describe("occurrences of cron expressions", () => {
  it("an expression with a wildcard hour keeps occurring during a DST overlap", () => {
    const occurrences = between(parseRule("*/15 * * * *", "Europe/Rome"), "2027-10-30T23:00Z", "2027-10-31T03:00Z")
    assert.strictEqual(occurrences.length, 16)
    assert.deepStrictEqual(occurrences, Array.from({ length: 16 }, (_, i) => iso(Date.UTC(2027, 9, 30, 23, 15 * i))))
  })

  it("an expression with a fixed hour occurs once in a DST gap or overlap, unless configured otherwise", () => {
    const spring = ["2027-03-27T12:00Z", "2027-03-28T12:00Z"] as const
    const autumn = ["2027-10-30T12:00Z", "2027-10-31T12:00Z"] as const
    const daily = (options: Partial<CronExpressionOptions>) => parseRule("30 2 * * *", "Europe/Rome", options)
    assert.deepStrictEqual(between(daily({}), ...spring), ["2027-03-28T01:00Z"])
    assert.deepStrictEqual(between(daily({ onDstGap: "run" }), ...spring), ["2027-03-28T01:00Z"])
    assert.deepStrictEqual(between(daily({ onDstGap: "skip" }), ...spring), [])
    assert.deepStrictEqual(between(daily({}), ...autumn), ["2027-10-31T00:30Z"])
    assert.deepStrictEqual(between(daily({ onDstOverlap: "earlier" }), ...autumn), ["2027-10-31T00:30Z"])
    assert.deepStrictEqual(between(daily({ onDstOverlap: "later" }), ...autumn), ["2027-10-31T01:30Z"])
    assert.deepStrictEqual(between(daily({ onDstOverlap: "both" }), ...autumn), [
      "2027-10-31T00:30Z",
      "2027-10-31T01:30Z"
    ])
  })

  it("all occurrences in a DST gap collapse into one at the end of the gap", () => {
    const expected = ["03-27T23:00Z", "03-27T23:30Z", "03-28T00:00Z", "03-28T00:30Z", "03-28T01:00Z", "03-28T22:00Z"]
    const occurrences = parseRule("*/30 0-2 * * *", "Europe/Rome")
    assert.deepStrictEqual(
      between(occurrences, "2027-03-27T22:00Z", "2027-03-28T22:30Z"),
      expected.map((occurrence) => `2027-${occurrence}`)
    )
    assert.strictEqual(iso(latestOccurrence(occurrences, Date.UTC(2027, 2, 28, 2))!), "2027-03-28T01:00Z")
  })

  it("occurrences match a minute-by-minute search around the offset transitions of time zones", () => {
    const seen = new Set<string>()
    const unusual = ["Europe/Berlin", "America/Santiago", "Australia/Lord_Howe"]
    const zones = [...byTier({ quick: unusual, full: Intl.supportedValuesOf("timeZone") }), "Pacific/Apia"]
    for (const zone of zones) {
      // Apia skipped a day in 2011.
      const year = zone === "Pacific/Apia" ? 2011 : 2027
      for (const change of findOffsetTransitions(zone, year)) {
        // Transitions with the same wall-clock time and the same shift are tested only once.
        const before = wallClockAt(zone, change - MINUTE)
        const key = [before % DAY, wallClockAt(zone, change) - before].join()
        if (seen.has(key)) continue
        seen.add(key)
        const from = change - 8 * HOUR
        const to = change + 8 * HOUR
        const all = sampleEveryMinute(zone, from - DAY / 4, to)
        for (const text of EXPRESSIONS) {
          const occurrences = parseRule(text, zone)
          const slow = bruteForceOccurrences(text, all).filter((occurrence) => occurrence > from)
          const label = `${text} ${zone} ${iso(change)}`
          assert.deepStrictEqual(occurrencesBetween(occurrences, from, to - 1, 10_000).map(iso), slow.map(iso), label)
          for (let at = from; at < to; at += 37 * MINUTE) {
            const latest = slow.findLast((occurrence) => occurrence <= at)
            if (latest !== undefined) {
              assert.strictEqual(iso(latestOccurrence(occurrences, at)!), iso(latest), `${label} ${iso(at)}`)
            }
          }
        }
      }
    }
    assert.isAbove(seen.size, 5)
  })

  it("occurrences in UTC match those of Effect's Cron", () => {
    const texts = [
      "0 0 29 2 *",
      "0 0 29 2 */2",
      "5 4 * * sun",
      "0 22 * * 1-5",
      "15 10 31 * *",
      "0 0 1,15 * 3",
      "*/7 * * * * *",
      "0 12 */2 * 1"
    ]
    for (const text of texts) {
      const occurrences = parseRule(text)
      let at = Date.UTC(2027, 5, 17, 3, 4, 5)
      for (let i = 0; i < 30; i++) {
        const expected = Cron.next(Cron.parseUnsafe(text, "UTC"), at).getTime()
        assert.strictEqual(occurrences.next(at), expected, text)
        assert.strictEqual(latestOccurrence(occurrences, expected), expected, text)
        at = expected
      }
    }
  })

  it("aliases such as @daily occur at the times of the expressions they stand for", () => {
    const start = Date.UTC(2027, 4, 19, 10, 30)
    const names = {
      "@hourly": "2027-05-19T11:00Z",
      "@daily": "2027-05-20T00:00Z",
      "@midnight": "2027-05-20T00:00Z",
      "@weekly": "2027-05-23T00:00Z",
      "@monthly": "2027-06-01T00:00Z",
      "@yearly": "2028-01-01T00:00Z",
      "@annually": "2028-01-01T00:00Z"
    }
    for (const [name, expected] of Object.entries(names)) {
      assert.strictEqual(iso(parseRule(name).next(start)!), expected, name)
    }
    assert.strictEqual(iso(parseRule("@daily", "Asia/Tokyo").next(start)!), "2027-05-19T15:00Z")
  })

  it("a Cron value uses its own time zone and DST option", () => {
    const cron = Cron.parseUnsafe("30 2 * * *", "Europe/Rome", { onDstOverlap: "later" })
    assert.deepStrictEqual(between(parseRule(cron), "2027-10-30T12:00Z", "2027-10-31T12:00Z"), ["2027-10-31T01:30Z"])
    const hourly = parseRule(Cron.parseUnsafe("0 */2 * * *", "Europe/Rome"))
    assert.strictEqual(between(hourly, "2027-10-30T22:00Z", "2027-10-31T22:00Z").length, 13)
    const local = Cron.parseUnsafe("0 9 * * *")
    assert.strictEqual(iso(parseRule(local).next(Date.UTC(2027, 0))!), "2027-01-01T09:00Z")
  })

  it("the stored form of a Cron value has the same occurrences, and so has its text if a text can say them", () => {
    const make = (days: Array<number>, weekdays: Array<number>) =>
      Cron.make({ minutes: [0], hours: [9], days, months: [], weekdays, and: true })
    const year = (rule: RecurrenceRule | undefined) => between(rule!, "2027-01-01T00:00Z", "2028-01-01T00:00Z")
    const fridayThe13th = make([13], [5])
    const crons = [
      make([1, 2, 3, 4, 5, 6, 7], [1]),
      make([8, 9, 10, 11, 12, 13, 14], [0]),
      make([], [1]),
      fridayThe13th,
      ...["0 9 */2 * MON", "0 9 15 * */2", "0 9 15 * MON", "0 */2 * 3,10 SUN", "30 0 */2 25-31 3,10 *"]
        .map((text) => Cron.parseUnsafe(text, "Europe/Rome"))
    ]
    for (const cron of crons) {
      const { recurrence, source } = Result.getOrThrow(parseCronExpression({ cron }))
      assert.deepStrictEqual(year(recurrenceOfSource(source)), year(recurrence), source.cron)
      // The nearest text for Friday the 13th also has the Fridays that are the first of a month.
      const ofText = cron === fridayThe13th
        ? ["2027-01-01T09:00Z", "2027-08-13T09:00Z", "2027-10-01T09:00Z"]
        : year(recurrence)
      assert.deepStrictEqual(year(parseRule(source.cron, source.timeZone)), ofText, source.cron)
      if (cron === fridayThe13th) assert.deepStrictEqual(year(recurrence), ["2027-08-13T09:00Z"])
    }
  })

  it("a range of weekdays can end on Sunday, and is stored as a text that Effect's parser accepts", () => {
    const weekdays = {
      "SAT-SUN": "0,6",
      "fri-Sun": "0,5,6",
      "6-0": "0,6",
      "1,FRI-SUN/2": "0,1,5",
      "SUN-SUN": "0",
      "0-0": "0"
    }
    for (const [field, expected] of Object.entries(weekdays)) {
      const { source } = Result.getOrThrow(parseCronExpression({ cron: `0 9 * * ${field}` }))
      assert.strictEqual([...Cron.parseUnsafe(source.cron).weekdays].join(), expected, field)
    }
    assert.isTrue(Result.isFailure(parseCronExpression({ cron: "0 6-0 * * *" })))
  })

  it("invalid cron options are rejected with the name of the option", () => {
    const parseError = (options: any) => Result.getOrThrow(Result.flip(parseCronExpression(options)))
    for (
      const cron of ["0 0 31 2 *", "0 0 30 2 *", "0 0 31 4,6,9,11 *", "", "* * * *", "61 * * * *", "@reboot", "@", 5]
    ) {
      assert.strictEqual(parseError({ cron }).option, "cron", String(cron))
    }
    assert.include(parseError({ cron: "0 0 31 2 *" }).problem, "0 0 31 2 *")
    assert.strictEqual(parseError({ cron: "@daily", timeZone: "Mars/Base" }).option, "timeZone")
    assert.include(parseError({ cron: "@daily", timeZone: "Mars/Base" }).problem, "Mars/Base")
    assert.strictEqual(parseError({ cron: "@daily", onDstGap: "shift" }).option, "onDstGap")
    assert.strictEqual(parseError({ cron: "@daily", onDstOverlap: "none" }).option, "onDstOverlap")
    const cron = Cron.parseUnsafe("0 9 * * *", "UTC")
    assert.strictEqual(parseError({ cron, timeZone: "UTC" }).option, "timeZone")
    assert.strictEqual(parseError({ cron, onDstOverlap: "both" }).option, "onDstOverlap")
  })

  it("two cron expressions have the same identity only when they are equivalent", () => {
    const identity = (options: CronExpressionOptions) => Result.getOrThrow(parseCronExpression(options)).identity
    const nine = identity({ cron: "0 9 * * *", timeZone: "Europe/Rome" })
    assert.strictEqual(identity({ cron: "00 09 * * *", timeZone: "Europe/Rome" }), nine)
    assert.strictEqual(identity({ cron: "@daily" }), identity({ cron: "0 0 * * *", timeZone: "UTC" }))
    for (
      const other of [
        { cron: "0 12 * * *", timeZone: "Europe/Rome" },
        { cron: "0 9 * * *", timeZone: "Europe/Paris" },
        { cron: "0 9 * * *", timeZone: "Europe/Rome", onDstGap: "skip" as const },
        { cron: "0 9 1 * *", timeZone: "Europe/Rome" }
      ]
    ) assert.notStrictEqual(identity(other), nine)
  })
})

describe("occurrences of fixed intervals", () => {
  it("a fixed interval is counted from its first occurrence and does not drift", () => {
    const occurrences = fixedInterval(1_000_500, 10_000)
    assert.strictEqual(occurrences.next(0), 1_000_500)
    assert.strictEqual(occurrences.next(1_000_500), 1_010_500)
    assert.strictEqual(occurrences.next(1_010_499), 1_010_500)
    assert.strictEqual(latestOccurrence(occurrences, 1_010_499), 1_000_500)
    assert.strictEqual(latestOccurrence(occurrences, 99_999_999), 99_990_500)
    assert.isUndefined(latestOccurrence(occurrences, 1_000_499))
  })
})

describe("the clock-skew guard", () => {
  it("exceedsClockSkew allows times up to the next occurrence after the tolerated skew", () => {
    const occurrences = parseRule("0 9 * * *")
    const now = Date.UTC(2027, 0, 1, 8)
    assert.isFalse(exceedsClockSkew(occurrences, Date.UTC(2027, 0, 1, 9), now))
    assert.isTrue(exceedsClockSkew(occurrences, Date.UTC(2027, 0, 2, 9), now))
    // A process whose clock is a few seconds ahead has already passed the 9:00 occurrence.
    assert.isFalse(exceedsClockSkew(occurrences, Date.UTC(2027, 0, 2, 9), Date.UTC(2027, 0, 1, 8, 59, 30)))
    assert.isFalse(exceedsClockSkew(fixedInterval(0, 1_000), now + 60_000, now))
    assert.isTrue(exceedsClockSkew(fixedInterval(0, 1_000), now + 3 * MINUTE, now))
  })
})

it("the identity of an expression determines its occurrences", () => {
  const crons = ["* * * * * *", "30 2 * * *", "30 * * * *", "0 0 13 * 5", "0 0 */2 * 5", "0 0 1-31 * 7", "@yearly"]
  const zones = [{}, { timeZone: "+05:30" }, { timeZone: "Europe/Rome", onDstOverlap: "both", onDstGap: "skip" }]
  for (const options of crons.flatMap((cron) => zones.map((zone) => ({ cron, ...zone })))) {
    const { identity, recurrence } = Result.getOrThrow(parseCronExpression(options))
    // Daylight saving time starts and ends in these nights.
    for (const from of [Date.UTC(2030, 2, 30, 22), Date.UTC(2030, 9, 26, 22)]) {
      const list = (rule: RecurrenceRule) => occurrencesBetween(rule, from, Infinity, 10)
      assert.deepStrictEqual(list(recurrenceOfIdentity(identity)!), list(recurrence), identity)
    }
  }
  assert.isUndefined(recurrenceOfIdentity("damaged"))
})
