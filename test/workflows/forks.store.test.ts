/** Tests the log lines for branches whose failure nothing awaits, and branches that outlive a failed function. */
import { assert } from "@effect/vitest"
import { Effect, Fiber, FiberSet, Schema, Stream } from "effect"
import { DgenWorkflow, Tenant } from "effect-dgen"
import { DurableDeferred, Workflow } from "effect/workflow"
import { captureLogs } from "../server/support.ts"
import { awaitGate, concurrently, finish, Flow, inOrder, start, startFlow, untilWaiting } from "./observe.ts"
import { type Body, increment, readCounter, step, UNCACHED, workflowSuite } from "./support.ts"

type Use = (branch: Body) => Effect.Effect<unknown, unknown, Effect.Services<Body>>

const dies = Effect.die(new Error("broken"))
const fails = Effect.fail("broken")
const afterStep = (end: Body) => inOrder(step([], "first"), end)

/** Runs `part` in a function that is then replayed, and returns the levels of the lines that name the failure. */
const levelsOf = Effect.fnUntraced(function*(n: number, part: ReturnType<Use>) {
  const logs = captureLogs()
  const { stop } = yield* Effect.provide(startFlow(Effect.andThen(Effect.exit(part), awaitGate), UNCACHED), logs.layer)
  yield* Effect.all([start(n), untilWaiting("gate", n), finish(n), stop])
  return logs.lines.filter((line) => /"Flow".*broken/s.test(line)).map((line) => line.split(" ")[0])
})

workflowSuite("forked branches", (test) => {
  const FORKS: Record<string, Use> = {
    forkChild: Effect.forkChild,
    forkScoped: Effect.forkScoped,
    forkDetach: Effect.forkDetach
  }
  for (const [name, fork] of Object.entries(FORKS)) {
    test(
      `a branch of ${name} that dies or fails is logged once`,
      Effect.gen(function*() {
        const levels = yield* Effect.forEach(
          [dies, afterStep(dies), afterStep(fails)],
          (end, n) => levelsOf(n, fork(end))
        )
        assert.deepStrictEqual(levels, [["Error"], ["Error"], ["Warn"]])
      })
    )
  }

  test(
    "a branch of a FiberSet or of a race that dies is logged once",
    Effect.gen(function*() {
      const inSet = Effect.flatMap(FiberSet.make(), (fibers) => FiberSet.run(fibers, afterStep(dies)))
      const inRace = Effect.race(afterStep(dies), awaitGate)
      assert.deepStrictEqual([yield* levelsOf(1, inSet), yield* levelsOf(2, inRace)], [["Error"], ["Error"]])
    })
  )

  const JOINS: Record<string, Use> = {
    "Fiber.join": (branch) => Effect.flatMap(Effect.forkChild(branch), Fiber.join),
    "Effect.all": (branch) => concurrently(Effect.never, branch),
    "Effect.timeout": Effect.timeout("1 day"),
    "a named race": (branch) =>
      DurableDeferred.raceAll({ name: "race", success: Schema.String, error: Schema.String, effects: [branch] }),
    "a concurrent stream": (branch) =>
      Stream.runDrain(Stream.mapEffect(Stream.make(1), () => branch, { concurrency: 2 }))
  }
  for (const [name, join] of Object.entries(JOINS)) {
    test(
      `an error that the function receives through ${name} is not logged`,
      Effect.gen(function*() {
        const levels = yield* Effect.forEach(
          [fails, afterStep(fails)],
          (end, n) => levelsOf(n, join(end))
        )
        assert.deepStrictEqual(levels, [[], []])
      })
    )
  }

  for (const [moment, before, during] of [["begins", 500, 0], ["is in progress", 0, 500]] as const) {
    test(
      `a failure leaves nothing taken by a detached fork whose activityTx ${moment} during the finalizers`,
      Effect.gen(function*() {
        const count = (name: string, millis: number) =>
          DgenWorkflow.activityTx({ name, execute: Effect.delay(Effect.asVoid(increment(name)), millis) })
        const take = Flow.withCompensation(count("taken", during), () => Effect.delay(count("returned", 0), 5_000))
        yield* startFlow(Effect.gen(function*() {
          yield* Workflow.addFinalizer(() => Effect.sleep(1_000))
          yield* Effect.forkDetach(Effect.delay(take, before))
          return yield* Effect.delay(fails, 100)
        }))
        assert.strictEqual(yield* Effect.flip(Flow.execute({ n: 1 })), "broken")
        const [taken, returned] = yield* Tenant.transact(Effect.all([readCounter("taken"), readCounter("returned")]))
        assert.strictEqual(taken, returned)
      })
    )
  }
})
