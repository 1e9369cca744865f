/** Tests executions that wait for more deferreds or children than one transaction reads. */
import { assert } from "@effect/vitest"
import { Array, Effect, Latch } from "effect"
import { Admin, Backend, Tenant } from "effect-dgen"
import { DurableClock, DurableDeferred } from "effect/workflow"
import { inject } from "vitest"
import { PAGE_ROWS } from "../../src/internal/workflows/storage/stateMachine.ts"
import { commitWith, interceptCommits } from "../support/commits.ts"
import { byTier } from "../support/tier.ts"
import { until, untilTrue } from "../support/until.ts"
import { define, Gate, openGate, startProcess, step, UNCACHED, untilResult, workflowSuite } from "./support.ts"

const Flow = define("Flow")
const Child = define("Child")

const awaitMany = (count: number, prefix = "") =>
  Array.makeBy(count, (n) => Effect.as(DurableDeferred.await(DurableDeferred.make(`${prefix}${n}`)), ""))

workflowSuite("fan-out", (test) => {
  test(
    "an execution with more waits than one transaction can read is suspended, and its last wait wakes it",
    Effect.gen(function*() {
      // Each of these waits adds 4 kB of conflict ranges.
      const waits = awaitMany(inject("store") === "memory" ? byTier({ quick: 300, full: 2_600 }) : 300, "x".repeat(990))
      const sleep = Effect.as(DurableClock.sleep({ name: "limit", duration: 2_000, inMemoryThreshold: 0 }), "slept")
      yield* startProcess(Flow.toLayer(() => Effect.raceAll([...waits, sleep])))
      assert.strictEqual(yield* Flow.execute({ n: 1 }), "slept")
    })
  )

  test(
    "a child beyond the first page of waits that finishes before its parent suspends wakes the parent",
    Effect.gen(function*() {
      const proceed = Latch.makeUnsafe()
      const log: Array<string> = []
      yield* startProcess(Child.toLayer(() => DurableDeferred.await(Gate)))
      yield* Effect.andThen(Child.execute({ n: 1 }, { discard: true }), untilResult(Child, 1, "Suspended"))
      // The activity delays the suspension until the child has finished.
      const hold = Effect.andThen(step(log, "hold", proceed.await), DurableDeferred.await(Gate))
      const child = Effect.andThen(step(log, "first"), Child.execute({ n: 1 }))
      yield* startProcess(Flow.toLayer(() => Effect.raceAll([hold, ...awaitMany(PAGE_ROWS + 1), child])))
      yield* Flow.execute({ n: 1 }, { discard: true })
      const detail = Tenant.transact(Admin.workflows.get("Child", yield* Child.executionId({ n: 1 })))
      yield* until(detail, ({ parents }) => parents.length > 0)
      yield* Effect.andThen(openGate(Child, 1), untilResult(Child, 1, "Complete"))
      yield* proceed.open
      assert.strictEqual(yield* Flow.execute({ n: 1 }), "open")
    })
  )

  test(
    "a parent with a bounded concurrency starts the successors of the children that have ended in one commit",
    Effect.gen(function*() {
      const window = Array.range(1, 10)
      const all = Effect.forEach(Array.range(1, 20), (n) => Child.execute({ n }), { concurrency: window.length })
      const parent = Flow.toLayer(() => Effect.as(all, "done"))
      const first = yield* startProcess(parent)
      yield* Effect.all([Flow.execute({ n: 1 }, { discard: true }), untilResult(Flow, 1, "Suspended"), first.stop])
      const children = yield* startProcess(Child.toLayer(() => Effect.succeed("")))
      yield* Effect.andThen(Effect.forEach(window, (n) => untilResult(Child, n, "Complete")), children.stop)

      let startingCommits = 0
      const isStart = commitWith("payload")
      const counting = interceptCommits(yield* Backend.Backend, (request, commit) => {
        return isStart(request) ? Effect.tap(commit, Effect.sync(() => startingCommits++)) : commit
      })
      yield* Effect.provideService(startProcess(parent), Backend.Backend, counting)
      yield* untilResult(Flow, 1, "Suspended")
      // The start of the last successor can follow in a commit of its own.
      assert.oneOf(startingCommits, [1, 2])
    })
  )

  test.slow(
    "a replay reads the suspended children of a parent in a few transactions",
    Effect.gen(function*() {
      const children = Array.range(1, 60)
      let runs = 0
      const all = Effect.forEach(children, (n) => Child.execute({ n }), { concurrency: "unbounded" })
      const { store } = yield* startProcess(
        Flow.toLayer(() => (runs++, Effect.map(all, (all) => `${all.length}`))),
        UNCACHED
      )
      yield* startProcess(Child.toLayer(() => DurableDeferred.await(Gate)))
      yield* Effect.andThen(Flow.execute({ n: 1 }, { discard: true }), untilResult(Flow, 1, "Suspended"))
      const before = store.transactions
      yield* openGate(Child, 1)
      yield* untilTrue(() => runs > 1)
      yield* untilResult(Flow, 1, "Suspended")
      assert.isBelow(store.transactions - before, 40)
      yield* Effect.forEach(children, (n) => openGate(Child, n), { concurrency: "unbounded" })
      assert.strictEqual(yield* Flow.execute({ n: 1 }), "60")
    })
  )
})
