/** Tests which times and durations the options of timers, jobs and tools accept. */
import { assert, it } from "@effect/vitest"
import { Cause, Effect, Layer, Schema, Stream } from "effect"
import { Admin, DgenProxy, DgenWorkflow, Jobs, Tenant } from "effect-dgen"
import { DgenTest } from "effect-dgen/testing"
import { durationToMillis, timeToMillis } from "../../../src/internal/base/options/timeInput.ts"
import { makeReminders } from "../../server/storage/timers/reminders.ts"
import { skipUnless } from "../../support/skipUnless.ts"

/** Some builds of Node lack this global. */
const { Temporal } = globalThis as any

const ACCEPTED = {
  "2030-03-04T12:00:00Z": [
    "2030-03-04T12:00",
    "2030-03-04T12:00:00.000000000Z",
    "2030-03-04T07:00:00-05:00",
    "2030-03-05T01:00:00+1300",
    "+002030-03-04T12:00:00Z",
    " 2030-03-04 13:00:00.000000+01",
    "2030-03-04 12:00:00 +0000 UTC",
    "2030-03-04 07:00:00 EST",
    "12:00 2030-03-04",
    "Mon, 04 Mar 2030 12:00:00 GMT",
    "Monday, 04-Mar-2030 12:00:00 GMT",
    "4 Mar 30 12:00 +0000",
    "Mon Mar 04 2030 13:00:00 GMT+0100 (Central European Standard Time)",
    "Mon Mar  4 12:00:00 2030",
    "Mon Mar 04 07:00:00 -0500 2030",
    "Mar. 4, 2030 1:00 PM +01:00",
    "Mon, 04 Mar 2030 13:00:00 +0100 (CET)",
    "Mon Mar 4 13:00:00 2030 +0100 (CET)",
    "2030-03-04 07:00 EST (New York)",
    "2030-03-04 12:00 (UTC)",
    "2030-03-04 12:00 (Monday)",
    "MON, 04 MAR 2030 12:00 PM",
    "Montag, 4. Mar 2030 12:00",
    "2030-03-04T13:00:00+01:00[Europe/Berlin]",
    "2030-03-04T13:00:00.000000001+01:00[!Europe/Berlin][u-ca=hebrew]",
    "2030-03-04T08:00-04:00[America/Marigot]",
    "2030-03-04T11:00:00-01:00[Etc/GMT+1]",
    "2030-03-04T17:30:00+05:30[+05:30]",
    "2030-03-04T12:00:00+00:00[UTC]",
    "2030-03-04T12:00:00Z[Asia/Tokyo]"
  ],
  "2030-03-04T00:00:00Z": ["2030-03-04", "2030/3/4", "2030.03.04", "4. March 2030", "2030 Mar 4", "4 Mars 2030"],
  "2030-09-01T00:00:00Z": ["2030-09", "September 2030", "Sept 2030", "2030-08-31T24:00:00Z"],
  "2030-10-27T00:30:00Z": ["2030-10-27T02:30:00+02:00[Europe/Berlin]"],
  "2030-10-27T01:30:00Z": ["2030-10-27T02:30:00+01:00[Europe/Berlin]"],
  "2032-02-29T00:00:00Z": ["2032-02-29", "29 Feb 2032", "2032-02-28T23:00:00-01:00"]
}

it("a date string that begins with its year or names its month is read as written", () => {
  for (const [time, texts] of Object.entries(ACCEPTED)) {
    for (const text of texts) assert.strictEqual(timeToMillis(text), Date.parse(time), text)
  }
})

it.each([
  ["its year is not first", ["04.03.2030", "4/3/2030 10:00", "3/25/2030", "30-03-04 10:00 +0100", "mar. 04.03.2030"]],
  ["its month lacks the day", [
    "2030-02-30",
    "2100-02-29",
    "2030-02-30T09:00+01:00[Europe/Berlin]",
    "2030-04-31T10:00:00Z",
    "31 Apr 2030",
    "Feb 30, 2030 10:00"
  ]],
  ["it has no month", [
    "86400",
    "86400.5",
    "1800.5",
    "2030",
    "TBD 2030",
    "maybe 2030",
    "2030 10:00",
    "2030 GMT+1",
    "2030-011"
  ]],
  ["its only zone is one that JavaScript skips", [
    "2030-03-04 09:00 (CET)",
    "2030-03-04 09:00 (EST)",
    "2030-03-04 09:00 (GMT+1)",
    "2030-03-04 09:00 (+01:00)",
    "2030-03-04 09:00 (Berlin (CET) GMT+1)",
    "2030-03-04 09:00 (Berlin",
    "2030-03-04 (Europe/Berlin)",
    "CET 2030-03-04 09:00",
    "est 4 Mar 2030 09:00",
    "Europe/Berlin 2030-03-04 09:00",
    "Pacific Time 2030-03-04 09:00",
    "4 Mar 2030 09:00 NOVT",
    "2030-03-04T09:00[Europe/Berlin]",
    "2030-03-04 09:00 [CET]",
    "[2030-03-04 09:00]"
  ]],
  ["its offset is not that of its zone", [
    "2030-07-04T09:00+01:00[Europe/Berlin]",
    "2030-03-04T09:00+01:00[Europe/Nowhere]"
  ]],
  ["it has no year", ["in 5", "Mar 4 10:00 +0100", "4 Mar (2030)", ""]]
])("a date string is refused if %s", (_, texts) => {
  for (const text of texts) assert.isNaN(timeToMillis(text), text)
})

it("the parts of a date roll over, so that a program can add days or months to them", () => {
  assert.strictEqual(timeToMillis({ year: 2030, month: 2, day: 23 + 7 }), Date.parse("2030-03-02"))
  assert.strictEqual(timeToMillis({ year: 2030, month: 12 + 1, day: 1 }), Date.parse("2031-01-01"))
})

it.effect("a timer, a job and a filter refuse an ambiguous date, and name the accepted forms", () =>
  Effect.gen(function*() {
    const text = "04.03.2030"
    const reminders = yield* makeReminders().client
    const attempts: ReadonlyArray<Effect.Effect<unknown, Error, Tenant.Tenant>> = [
      reminders.castLater("Tick", undefined, { at: text }),
      reminders.castLater("Tick", undefined, { every: "1 day", first: text }),
      Tenant.transact(Jobs.make("mails", { data: Schema.Int }).add(1, 1, { scheduledAt: text })),
      Tenant.transact(Admin.workflows.list({ startedBefore: text }))
    ]
    for (const attempt of attempts) {
      assert.include(
        Cause.pretty(yield* Effect.flip(Effect.sandbox(attempt))),
        `begins with its year or names its month, such as "2030-01-31"`
      )
    }
  }).pipe(Effect.provide(DgenTest.layer())))

it("the values of Temporal give their instant, and a plain date of any calendar gives its day in UTC", () => {
  skipUnless("Temporal")
  const zoned = Temporal.ZonedDateTime.from("2030-03-04T09:00[Europe/Berlin]")
  for (const calendar of ["iso8601", "buddhist", "hebrew", "japanese"]) {
    const time = zoned.withCalendar(calendar)
    for (const input of [time, String(time), time.toInstant()]) {
      assert.strictEqual(timeToMillis(input), Date.parse("2030-03-04T08:00Z"), String(input))
    }
    assert.strictEqual(timeToMillis(time.toPlainDateTime()), Date.parse("2030-03-04T09:00Z"))
    const date = time.toPlainDate()
    assert.strictEqual(timeToMillis(date), Date.parse("2030-03-04"))
    assert.strictEqual(timeToMillis(date.toPlainYearMonth()), timeToMillis(date.with({ day: 1 })))
    assert.isNaN(timeToMillis(date.toPlainMonthDay()))
  }
  assert.strictEqual(durationToMillis(Temporal.Duration.from("P1DT1S")), 86_401_000)
  for (const text of ["P1M", "P1Y1D", "-P1M"]) assert.isNaN(durationToMillis(Temporal.Duration.from(text)), text)
})

it("a duration may have months and years that are zero", () => {
  assert.strictEqual(durationToMillis({ years: 0, months: 0, seconds: 2 }), 2_000)
})

/** Like a `Temporal.Duration`, this inherits its units, so `Object.entries` does not list them. */
const MONTH_AND_DAY: { readonly days: number } = Object.create({ years: 0, months: 1, days: 1 })

it.effect("every kind of option refuses a duration with months, and says what to write instead", () =>
  Effect.gen(function*() {
    const reminders = yield* makeReminders().client
    const Mails = Jobs.make("mails", { data: Schema.Int })
    for (const month of [MONTH_AND_DAY, "1 month" as never]) {
      const attempts: ReadonlyArray<() => Effect.Effect<unknown, unknown, Tenant.Tenant>> = [
        () => reminders.castLater("Tick", undefined, { delay: month }),
        () => reminders.castLater("Tick", undefined, { every: month }),
        () => reminders.cast("Tick", undefined, { timeToLive: month }),
        () => Tenant.transact(Mails.add(1, 1, { delay: month })),
        () => Effect.succeed(Jobs.make("payouts", { data: Schema.Int, retention: month })),
        () => Effect.succeed(Jobs.make("payouts", { data: Schema.Int, retention: { dead: month } })),
        () => Effect.succeed(Jobs.make("payouts", { data: Schema.Int, rateLimit: { limit: 1, window: month } })),
        () => Effect.scoped(Layer.build(DgenWorkflow.layer({ retention: month }))),
        () => Admin.audit.setRetention(month),
        () => Effect.fail(new Jobs.RetryAfter({ delay: month })),
        () => Stream.runDrain(DgenProxy.follow(Stream.empty, { idleTimeout: month }))
      ]
      for (const attempt of attempts) {
        const cause = yield* Effect.flip(Effect.sandbox(Effect.suspend(attempt)))
        assert.include(Cause.pretty(cause), `write days, such as "30 days"`, String(attempt))
      }
    }
  }).pipe(Effect.provide(DgenTest.layer())))
