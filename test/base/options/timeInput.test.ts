/** Tests which date strings the options of timers, jobs and tools accept. */
import { assert, it } from "@effect/vitest"
import { Cause, Effect, Schema } from "effect"
import { Admin, Jobs, Tenant } from "effect-dgen"
import { DgenTest } from "effect-dgen/testing"
import { timeToMillis } from "../../../src/internal/base/options/timeInput.ts"
import { makeReminders } from "../../server/storage/timers/reminders.ts"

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
    "Mar. 4, 2030 1:00 PM +01:00"
  ],
  "2030-03-04T00:00:00Z": ["2030-03-04", "2030/3/4", "2030.03.04", "4. March 2030", "2030 Mar 4", "4 Mars 2030"],
  "2030-09-01T00:00:00Z": ["2030-09", "September 2030", "Sept 2030", "2030-08-31T24:00:00Z"],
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
