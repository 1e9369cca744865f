/** Tests what happens if a workflow's function gives Effect a `Temporal.Duration` with months or years. */
import { assert, it } from "@effect/vitest"
import { DateTime, Duration, Effect, Schedule } from "effect"
import { interrupt } from "./controlled.ts"
import { deploy, detailAfter, startWithRules, statusAfter, strictTest, test } from "./deploys.ts"
import { awaitGate, checkFlow, concurrently, Flow, inOrder, request, start, storedSleep } from "./observe.ts"
import { type Body, defectOf, step } from "./support.ts"

type Log = Array<string>

const durationOf = (parts: object): { readonly weeks: number } =>
  Reflect.get(globalThis, "Temporal").Duration.from(parts)

const month = durationOf({ months: 1 })

const sleep = (duration: Duration.Input): Body => Effect.suspend(() => storedSleep("month", duration))

it("Effect counts months and years as zero. Once it does not, delete both lostMonths.ts and these tests", () => {
  assert.deepStrictEqual([month, durationOf({ years: 1 })].map(Duration.toMillis), [0, 0])
})

const USES: Record<string, Body> = {
  "DurableClock.sleep": sleep(month),
  "a sleep of a year and a day": sleep(durationOf({ years: 1, days: 1 })),
  "Effect.sleep": Effect.suspend(() => Effect.as(Effect.sleep(month), "")),
  "a timeout": Effect.suspend(() =>
    Effect.timeoutOrElse(awaitGate, { duration: month, orElse: () => Effect.succeed("") })
  ),
  "a schedule": Effect.suspend(() => Effect.repeat(Effect.succeed(""), { schedule: Schedule.spaced(month), times: 1 }))
}

for (const [use, body] of Object.entries(USES)) {
  test(`months in ${use} stop the execution before its next step`, function*() {
    const log: Log = []
    yield* Effect.andThen(deploy(inOrder(step(log, "bill 1"), body, step(log, "bill 2"))), start())
    const { problem, status } = yield* detailAfter("1 minute")
    assert.deepStrictEqual([status, log], ["stopped", ["bill 1"]])
    assert.match(problem!.message, /Temporal\.Duration with months or years.*Give days/)
  })
}

for (const [outcome, end] of Object.entries({ succeed: Effect.succeed(""), fail: Effect.fail("expired") })) {
  test(`a function that would ${outcome} right after a month's sleep is stopped, and undoes nothing`, function*() {
    const log: Log = []
    yield* Effect.andThen(deploy(inOrder(request(log, "card"), sleep(month), end)), start())
    assert.deepStrictEqual([yield* statusAfter("1 minute"), log], ["stopped", ["card"]])
  })
}

test("after a deploy that gives days, the sleep has its whole length, although the stop has stored a result", function*() {
  const log: Log = []
  const billing = (duration: Duration.Input) =>
    concurrently(
      step(log, "mail", Effect.sleep("2 seconds")),
      inOrder(step(log, "bill 1"), sleep(duration), step(log, "bill 2"))
    )
  const stop = yield* Effect.tap(deploy(billing(durationOf({ months: 1, minutes: 2 }))), start())
  assert.strictEqual(yield* statusAfter("1 minute"), "stopped")
  yield* Effect.andThen(stop, deploy(billing(durationOf({ minutes: 10 }))))
  assert.deepStrictEqual([yield* statusAfter("5 minutes"), log], ["suspended", ["mail", "bill 1"]])
  assert.deepStrictEqual([yield* statusAfter("5 minutes"), log], ["succeeded", ["mail", "bill 1", "bill 2"]])
})

test("an interrupt runs the clean-ups and compensations of an execution that months have stopped", function*() {
  const log: Log = []
  const cleanUp = Effect.orDie(step(log, "unlock"))
  const rest = Effect.ensuring(inOrder(sleep(month), step(log, "bill")), cleanUp)
  yield* Effect.andThen(deploy(inOrder(request(log, "card"), rest)), start())
  assert.strictEqual(yield* statusAfter("1 minute"), "stopped")
  yield* interrupt
  assert.deepStrictEqual([yield* statusAfter("1 minute"), log], ["interrupted", ["card", "unlock", "undo card"]])
})

test("a deploy check finds months in new code", function*() {
  yield* Effect.all([deploy(awaitGate), start(), detailAfter("1 minute")])
  assert.match((yield* checkFlow(inOrder(sleep(month), awaitGate))).join(), /months or years/)
})

strictTest("months fail the execution in strict mode", function*() {
  yield* deploy(sleep(month))
  assert.include(yield* defectOf(Flow.execute({ n: 1 })), "months or years")
})

const warningsOf = (logs: ReadonlyArray<string>) => logs.filter((line) => /^Warn .*months or years/.test(line))

test("months in a compensation do not hold up the refund, and log one warning", function*(logs) {
  const log: Log = []
  const refund = Effect.asVoid(Effect.orDie(inOrder(sleep(month), step(log, "refund"))))
  const order = inOrder(Flow.withCompensation(step([], "charge"), () => refund), Effect.fail("sold out"))
  yield* Effect.all([deploy(order), start(1), start(2)])
  assert.strictEqual(yield* statusAfter("1 minute"), "failed")
  assert.deepStrictEqual([log, warningsOf(logs).length], [["refund", "refund"], 1])
})

test("an execution that release 0.2 has started only warns of months", function*(logs) {
  yield* Effect.andThen(startWithRules(2), deploy(inOrder(sleep(month), step([], "bill"))))
  assert.deepStrictEqual([yield* statusAfter("1 minute"), warningsOf(logs).length], ["succeeded", 1])
})

const HARMLESS: Record<string, Effect.Effect<unknown, string, Effect.Services<Body>>> = {
  "a duration of seconds": sleep(durationOf({ seconds: 5 })),
  "a month that is added to a date": Effect.map(DateTime.now, (now) => DateTime.add(now, month)),
  "a read of the weeks of a month": Effect.sync(() => assert.strictEqual(month.weeks, 0)),
  "a month in an activity": step([], "convert", Effect.sync(() => Duration.toMillis(month)))
}

for (const [name, part] of Object.entries(HARMLESS)) {
  strictTest(`strict mode accepts ${name}`, function*() {
    yield* Effect.andThen(deploy(Effect.andThen(part, step([], "bill"))), start())
    assert.strictEqual(yield* statusAfter("1 minute"), "succeeded")
  })
}
