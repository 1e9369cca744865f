/** An activity that is retried is logged, and is a problem for as long as it keeps failing. */
import { assert } from "@effect/vitest"
import { Array, Effect, Redacted, Schedule, Schema } from "effect"
import { Admin, DgenWorkflow, Jobs, Tenant } from "effect-dgen"
import { Activity, DurableDeferred, Workflow } from "effect/workflow"
import { captureLogs } from "../server/support.ts"
import { until, untilTrue } from "../support/until.ts"
import { request } from "./observe.ts"
import { type Body, define, Gate, startProcess, step, UNCACHED, workflowSuite } from "./support.ts"

const Bill = define("Bill")
const schedule = Schedule.spaced("10 seconds")
const gate = DurableDeferred.await(Gate)

/** Fails until the given attempt. */
const failBefore = (last: number) => Activity.CurrentAttempt.use((n) => n < last ? Effect.fail("down") : Effect.void)
const charge = step([], "charge", failBefore(4))
const broken = step([], "charge", Effect.fail("down"))
const longStep = step([], "print", Effect.sleep("55 seconds"))

const problems = Effect.map(
  Admin.tenants.problems(),
  ({ items }) => items.map(({ _tag, description, error }) => `${_tag}: ${description} ${error}`).join("\n")
)
const problemsAfter = (seconds: number) => Effect.delay(problems, seconds * 1_000)

const start = Effect.fnUntraced(function*(body: Body, options?: DgenWorkflow.LayerOptions) {
  const logs = captureLogs()
  const open = Effect.provide(startProcess(Bill.toLayer(() => body), { ...options, shutdownGrace: 0 }), logs.layer)
  const worker = yield* open
  const { executionId } = yield* Tenant.transact(DgenWorkflow.startTx(Bill, { n: 1 }))
  const loggedAttempts = () =>
    logs.lines.flatMap((line) => /^Warn workflow "Bill".*"charge" failed on attempt (\d+)/.exec(line)?.[1] ?? []).join()
  return { executionId, loggedAttempts, logs, open, worker }
})

workflowSuite("activities that keep failing", (test) => {
  const retried = Activity.retry(charge, { schedule })
  // In each case, attempts fail within a second after 0, 10 and 20 seconds, and the retries are over after 35.
  const cases: Record<string, Body> = {
    "until it succeeds": Effect.andThen(retried, gate),
    "until its execution succeeds": retried,
    "until its execution fails": Activity.retry(broken, { schedule, times: 3 }),
    "until a fallback begins": Effect.catch(Activity.retry(broken, { schedule, times: 3 }), () => longStep),
    "until a timeout ends the retries": Effect.timeoutOrElse(retried, { duration: "28 seconds", orElse: () => gate }),
    "beside a long activity": Effect.as(Effect.all([retried, longStep], { concurrency: 2 }), ""),
    "inside another activity": Effect.andThen(step([], "outer", retried), gate),
    "as part of a group": Activity.retry(Effect.andThen(step([], "quote"), charge), { schedule, name: "payment" }),
    "after timeouts": step([], "charge", Effect.catch(failBefore(4), () => Effect.never)).pipe(
      Effect.timeout("100 millis"),
      Activity.retry({ schedule, name: "payment" }),
      Effect.orDie
    ),
    "without a schedule": Activity.retry(
      step([], "charge", Activity.CurrentAttempt.use((n) => Effect.delay(failBefore(4), n === 1 ? 0 : 10_000))),
      { times: 5 }
    ),
    "as a transaction": DgenWorkflow.activityTx({ name: "charge", error: Schema.String, execute: failBefore(4) }).pipe(
      Activity.retry({ schedule }),
      Effect.as("")
    ),
    "by compensable": request([], "charge", { send: failBefore(4), retry: schedule }),
    "in a compensation": Effect.andThen(
      Workflow.withCompensation(step([], "reserve"), () => Effect.ignore(retried)),
      Effect.fail("sold out")
    )
  }
  for (const [title, body] of Object.entries(cases)) {
    for (const options of [undefined, UNCACHED]) {
      test(
        `an activity that is retried ${title} is logged and reported${options ? ", also across replays" : ""}`,
        Effect.gen(function*() {
          const { loggedAttempts } = yield* start(body, options)
          assert.deepStrictEqual([yield* problemsAfter(5), loggedAttempts()], ["", "1"])
          assert.match(yield* problemsAfter(10), /^failingActivity: .*"charge" has failed 2 times.* (down|timeout)$/)
          assert.match(yield* problemsAfter(10), /^failingActivity: .*"charge" has failed 3 times.*$/)
          assert.deepStrictEqual([yield* problemsAfter(10), loggedAttempts()], ["", "1,2,3"])
        })
      )
    }
  }

  const unretried: Record<string, Body> = {
    "a plain activity": broken,
    "a compensable request": request([], "charge", { send: Effect.fail("refused"), retry: schedule }),
    "an activity whose retry excludes it": Activity.retry(broken, { schedule, while: (error) => error !== "down" })
  }
  for (const [title, body] of Object.entries(unretried)) {
    test(
      `a declared error of ${title} is neither logged nor a problem`,
      Effect.gen(function*() {
        const { logs } = yield* start(Effect.catch(body, () => gate))
        assert.deepStrictEqual([yield* problemsAfter(25), logs.lines], ["", []])
      })
    )
  }

  for (const options of [undefined, UNCACHED]) {
    const suffix = options ? ", also across replays" : ""
    test(
      `an activity that keeps failing with RetryAfter is a problem until it succeeds${suffix}`,
      Effect.gen(function*() {
        let calls = 0
        const later = Effect.die(new Jobs.RetryAfter({ delay: "10 seconds" }))
        const throttled = step([], "charge", Effect.suspend(() => ++calls < 3 ? later : Effect.void))
        yield* start(Effect.andThen(throttled, gate), options)
        assert.strictEqual(yield* problemsAfter(5), "")
        assert.match(yield* problemsAfter(10), /"charge" has failed 2 times/)
        assert.strictEqual(yield* problemsAfter(10), "")
      })
    )

    test(
      `an activity is logged and reported although another step follows each failure${suffix}`,
      Effect.gen(function*() {
        const dunning = Effect.tapError(charge, () => step([], "remind"))
        const { loggedAttempts } = yield* start(Activity.retry(dunning, { schedule, name: "dunning" }), options)
        assert.match(yield* problemsAfter(15), /"charge" has failed 2 times/)
        assert.deepStrictEqual([yield* problemsAfter(20), loggedAttempts()], ["", "1,2,3"])
      })
    )
  }

  test(
    "a later retry is not taken for that of an activity whose retries have ended",
    Effect.gen(function*() {
      const poll = Activity.retry(Effect.flip(step([], "status")), { schedule, name: "poll" })
      const { loggedAttempts } = yield* start(Effect.catch(Activity.retry(broken, { times: 1 }), () => poll))
      assert.deepStrictEqual([yield* problemsAfter(15), loggedAttempts()], ["", "1"])
    })
  )

  test(
    "the log and the problem show the causes of an error",
    Effect.gen(function*() {
      class BankError extends Schema.TaggedError<BankError>()("BankError", { cause: Schema.Defect() }) {}
      const cause = new Error("fetch failed", { cause: new Error("ECONNREFUSED") })
      const execute = Effect.fail(new BankError({ cause }))
      const refused = Activity.make({ name: "charge", success: Schema.String, error: BankError, execute })
      const { logs } = yield* start(Effect.orDie(Activity.retry(refused, { schedule })))
      for (const text of [yield* problemsAfter(15), logs.lines.join()]) {
        assert.match(text, /BankError.*fetch failed.*ECONNREFUSED/)
      }
    })
  )

  test(
    "the log and the problem hide the redacted parts of an error, and the log counts repeats",
    Effect.gen(function*() {
      class Declined extends Schema.TaggedError<Declined>()("Declined", {
        bank: Schema.String,
        card: Schema.RedactedFromValue(Schema.String)
      }) {}
      const execute = Effect.fail(new Declined({ bank: "Acme", card: Redacted.make("secret-card") }))
      const declined = Activity.make({ name: "charge", success: Schema.String, error: Declined, execute })
      const { loggedAttempts, logs } = yield* start(
        Effect.orDie(Activity.retry(declined, { schedule: Schedule.spaced("700 millis") }))
      )
      yield* Effect.delay(untilTrue(() => logs.count("more entries like this") > 0), "15 seconds")
      for (const text of [yield* problems, logs.lines.join()]) {
        assert.match(text, /Declined.*Acme/)
        assert.notInclude(text, "secret-card")
      }
      assert.deepStrictEqual([loggedAttempts(), logs.count("more entries like this")], ["1,2,3,4,5", 1])
    })
  )

  test(
    "the problem outlasts its process, and the next process logs only new failures",
    Effect.gen(function*() {
      const { loggedAttempts, open, worker } = yield* start(retried)
      yield* Effect.delay(worker.stop, "15 seconds")
      assert.match(yield* problems, /has failed 2 times/)
      yield* open
      assert.match(yield* problemsAfter(10), /has failed 3 times/)
      assert.strictEqual(loggedAttempts(), "1,2,3")
    })
  )

  const ends: Record<string, (id: string) => Effect.Effect<unknown, unknown, Tenant.Tenant>> = {
    interrupted: (id) => Tenant.transact(Admin.workflows.interrupt("Bill", id)),
    removed: (id) => Tenant.transact(Admin.workflows.remove("Bill", id, { force: true })),
    terminated: (id) =>
      Tenant.transact(
        Effect.andThen(Admin.workflows.interrupt("Bill", id, { unsafe: true }), Admin.workflows.terminate("Bill", id))
      )
  }
  for (const [title, end] of Object.entries(ends)) {
    test(
      `the problem of an activity ends when its execution is ${title}`,
      Effect.gen(function*() {
        const { executionId } = yield* start(Effect.andThen(step([], "quote"), retried))
        assert.include(yield* problemsAfter(15), "failingActivity")
        yield* end(executionId)
        assert.notInclude(yield* problemsAfter(1), "failingActivity")
      })
    )
  }

  test.slow(
    "a failing activity is found behind healthy executions, without reading them",
    Effect.gen(function*() {
      const healthy = 200
      yield* startProcess(Bill.toLayer(({ n }) => n <= healthy ? gate : retried))
      yield* Tenant.transact(Effect.forEach(Array.range(1, healthy + 1), (n) => DgenWorkflow.startTx(Bill, { n })))
      const { run, store } = yield* startProcess(define("Other").toLayer(() => gate))
      yield* Effect.delay(until(problems, (text) => text.includes("failingActivity")), "15 seconds")
      store.rangeRows = 0
      assert.include(yield* run(problems), "failingActivity")
      assert.isBelow(store.rangeRows, healthy / 2)
    })
  )
})
