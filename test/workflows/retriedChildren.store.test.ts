/** Tests the stop of a function whose retry executes a child again because of that child's own error. */
import { assert } from "@effect/vitest"
import { Effect, Layer, Schedule, Schema } from "effect"
import { Activity, Workflow } from "effect/workflow"
import { captureLogs } from "../server/support.ts"
import { atFirst, failOnce, interrupt, result } from "./controlled.ts"
import { deploy, startWithRules, strictTest } from "./deploys.ts"
import { Child, concurrently, Flow, inOrder, start, undoable, untilStatus } from "./observe.ts"
import { child, discarded, type Log, startFamily, untilEnded } from "./ownership.ts"
import { type Body, defectOf, startProcess, step, UNCACHED, workflowSuite } from "./support.ts"

const PROBLEM = /a retry executes a child again.*Put the attempt into the child's idempotency key/

const schedule = Schedule.spaced("2 seconds")

/** The children 1 and 2 fail, and the later ones succeed. */
const ofChild = (n: number): Body => n < 3 ? Effect.fail("down") : Effect.succeed(`child ${n}`)

const retried = Effect.retry(child(), { times: 2 })

const ignored = (work: Body): Body => Effect.orElseSucceed(work, () => "")

const attemptOf = Effect.map(Schedule.CurrentMetadata, ({ attempt }) => attempt)

class Down extends Schema.TaggedError<Down>()("Down", {}) {}

const Booking = Workflow.make("Booking", { payload: {}, error: Down, idempotencyKey: () => "1" })

const untilStopped = Effect.map(untilStatus("stopped"), ({ problem }) => JSON.stringify(problem))

workflowSuite("a retry around a child that has failed", (test) => {
  const STOPPED: Record<string, Body> = {
    "Effect.retry": Effect.retry(child(), schedule),
    "Effect.retry without a schedule": Effect.retry(child(), { times: 2 }),
    "a single retry": Effect.retry(child(), { times: 1 }),
    "a retry in a repeat": Effect.repeat(Effect.retry(child(), schedule), { times: 1 }),
    "Activity.retry": Activity.retry(child(), { schedule, name: "ship" }),
    "a retry around a timeout": Effect.retry(
      Effect.timeoutOrElse(child(), { duration: "1 hour", orElse: () => Effect.succeed("") }),
      schedule
    ),
    "a retry that reports each error in an activity": Effect.retry(
      Effect.tapError(child(), () => Effect.flatMap(attemptOf, (attempt) => step([], `report ${attempt}`))),
      schedule
    ),
    "a retry that starts the child with discard": Effect.retry(inOrder(discarded(), child()), schedule),
    "either of two parallel retries with equal errors": concurrently(
      Effect.retry(child(1), schedule),
      Effect.retry(child(2), schedule)
    )
  }
  for (const [kind, body] of Object.entries(STOPPED)) {
    test(
      `${kind} stops the execution, and an interrupt then compensates`,
      Effect.gen(function*() {
        const log: Log = []
        yield* Effect.andThen(startFamily(inOrder(undoable(log, "pay"), body), ofChild, UNCACHED), start())
        assert.match(yield* untilStopped, PROBLEM)
        assert.deepStrictEqual(log, ["pay"])
        yield* Effect.andThen(interrupt, untilStatus("interrupted"))
        assert.deepStrictEqual(log, ["pay", "undo pay"])
      })
    )
  }

  test(
    "a retry stops the execution if a handler fails again with the child's error object",
    Effect.gen(function*() {
      const rethrown = Effect.catchTag(Booking.execute({}), "Down", (error) => Effect.fail(error))
      const body = Effect.as(Effect.orDie(Effect.retry(rethrown, schedule)), "")
      yield* startProcess(Layer.merge(Flow.toLayer(() => body), Booking.toLayer(() => new Down())))
      assert.match(yield* Effect.andThen(start(), untilStopped), PROBLEM)
    })
  )

  const HARMLESS: Record<string, () => Body> = {
    "gives each attempt its own key": () => Effect.retry(Effect.flatMap(attemptOf, (n) => child(n + 1)), schedule),
    "reads a child's failure twice without a retry": () => inOrder(ignored(child()), ignored(child())),
    "retries a step with an equal error, after it has ignored the child's twice": () =>
      Activity.retry(inOrder(ignored(child()), ignored(child()), step([], "mail", failOnce())), { times: 2 }),
    "retries its own failure with an equal error": () =>
      Effect.retry(inOrder(ignored(child()), atFirst(Effect.fail("down"), Effect.succeed(""))), { times: 2 }),
    "retries other children with an equal error": () =>
      Effect.retry(inOrder(ignored(child()), Effect.flatMap(attemptOf, (n) => child(n + 2))), schedule),
    "ignores the child's equal error in each attempt and in the retry's condition": () =>
      Effect.retry(inOrder(ignored(child()), Effect.flatMap(attemptOf, (n) => child(n + 2))), {
        while: () => Effect.as(ignored(child()), true)
      }),
    "repeats a read of the child's failure": () => Effect.repeat(ignored(child()), { times: 2 }),
    "repeats work whose result is the child's caught error": () =>
      Effect.repeat(Effect.catch(child(), Effect.succeed), { times: 2 }),
    "repeats work whose result equals the child's error": () =>
      Effect.repeat(inOrder(ignored(child()), Effect.succeed("down")), { schedule, times: 2 })
  }
  for (const [kind, body] of Object.entries(HARMLESS)) {
    test(
      `a function that ${kind} is not stopped`,
      Effect.gen(function*() {
        yield* Effect.andThen(startFamily(body(), ofChild), start())
        assert.strictEqual(yield* untilEnded(), "succeeded")
      })
    )
  }

  test(
    "a deploy that gives the later attempts their own keys continues the execution",
    Effect.gen(function*() {
      const old = yield* startFamily(Effect.retry(child(), schedule), ofChild)
      yield* Effect.all([start(), untilStopped, old.stop])
      yield* startFamily(Effect.retry(Effect.flatMap(attemptOf, (n) => child(n + 1)), schedule), ofChild)
      assert.strictEqual(yield* result, "child 3")
    })
  )

  test(
    "in an execution that release 0.2 has started, the retry only warns",
    Effect.gen(function*() {
      const logs = captureLogs()
      yield* Effect.all([startWithRules(2), Effect.provide(startFamily(retried, ofChild), logs.layer)])
      assert.strictEqual(yield* Effect.flip(result), "down")
      assert.lengthOf(logs.lines.filter((line) => line.startsWith("Warn") && PROBLEM.test(line)), 1)
    })
  )

  const CLEAN_UPS: Record<string, Body> = {
    "a compensation": inOrder(Flow.withCompensation(step([], "book"), () => Effect.ignore(retried)), Effect.fail("no")),
    "Effect.onError": Effect.onError(Effect.fail("no"), () => Effect.ignore(retried))
  }
  for (const [place, failing] of Object.entries(CLEAN_UPS)) {
    test(
      `in ${place}, the retry only warns, so that the refund follows`,
      Effect.gen(function*() {
        const [log, logs] = [[] as Log, captureLogs()]
        yield* Effect.provide(startFamily(inOrder(undoable(log, "pay"), failing), ofChild), logs.layer)
        assert.deepStrictEqual([yield* Effect.flip(result), log], ["no", ["pay", "undo pay"]])
        assert.lengthOf(logs.lines.filter((line) => PROBLEM.test(line)), 1)
      })
    )
  }
})

strictTest("in strict mode, a retry around a child that has failed fails the execution", function*() {
  yield* deploy(retried, Child.toLayer(({ n }) => ofChild(n)))
  assert.match(yield* defectOf(result), PROBLEM)
})
