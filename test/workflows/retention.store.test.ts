/** Tests that executions and early deferreds expire, whichever processes run. */
import { assert } from "@effect/vitest"
import { Clock, Effect, Latch, Layer, Option } from "effect"
import { Admin, Tenant } from "effect-dgen"
import { DurableDeferred, Workflow } from "effect/workflow"
import { readRetention } from "../../src/internal/jobs/storage/manifest.ts"
import { withAttempt } from "../../src/internal/store/transaction/attempt/service.ts"
import { jobTypeOf } from "../../src/internal/workflows/storage/stateMachine.ts"
import { until } from "../support/until.ts"
import { countRows, defectOf, define, Gate, openGate, startProcess, untilResult, workflowSuite } from "./support.ts"

const Flow = define("Flow")
const Child = define("Child")

const worker = Flow.toLayer(() => Effect.succeed("done"))

const isStored = (workflow: typeof Flow, n: number) =>
  Effect.map(Effect.flatMap(workflow.executionId({ n }), (id) => workflow.poll(id)), Option.isSome)

workflowSuite("retention", (test) => {
  test(
    "the executions of a workflow that was removed from the code expire with its own retention",
    Effect.gen(function*() {
      const old = yield* startProcess(worker, { retention: "3 seconds" })
      const startedAt = yield* Clock.currentTimeMillis
      yield* Effect.forEach([1, 2], (n) => Flow.execute({ n }))
      yield* old.stop
      yield* openGate(Flow, 3)
      yield* startProcess(Layer.empty, { retention: "1 second" })
      yield* until(isStored(Flow, 1), (isKept) => !isKept)
      assert.isAtLeast((yield* Clock.currentTimeMillis) - startedAt, 3_000)
      yield* until(countRows, (rows) => rows === 0)
    })
  )

  test(
    "a deferred of a workflow that no process has ever registered expires, and its unfinished executions stay",
    Effect.gen(function*() {
      yield* startProcess(Layer.empty, { retention: "1 second" })
      yield* Flow.execute({ n: 1 }, { discard: true })
      const before = yield* countRows
      yield* Effect.all([openGate(Flow, 2), openGate(Child, 1)])
      yield* until(countRows, (rows) => rows === before)
      yield* startProcess(worker)
      yield* untilResult(Flow, 1, "Complete")
    })
  )

  test(
    "a process with a short retention removes nothing of a workflow whose worker keeps executions forever",
    Effect.gen(function*() {
      const old = yield* startProcess(worker, { retention: Infinity })
      yield* Flow.execute({ n: 1 })
      yield* old.stop
      const before = yield* countRows
      yield* startProcess(Layer.empty, { retention: "1 second" })
      // The pass that removes this deferred also visits the other workflow, whose name sorts first.
      yield* openGate(define("Later"), 1)
      yield* until(countRows, (rows) => rows <= before)
      assert.isTrue(yield* isStored(Flow, 1))
    })
  )

  test(
    "the short retention of an earlier version no longer applies after a rolling deploy",
    Effect.gen(function*() {
      const stored = Tenant.transact(withAttempt((tx) => readRetention(tx, jobTypeOf("Flow"))))
      const old = yield* startProcess(worker, { retention: "1 second" })
      yield* until(stored, (millis) => millis === 1_000)
      yield* startProcess(worker, { retention: Infinity })
      yield* until(stored, (millis) => millis === Infinity)
      // Only the cleaner of the earlier version removes this deferred so soon.
      yield* Effect.andThen(openGate(define("Later"), 1), until(countRows, (rows) => rows === 0))
      yield* old.stop
      yield* Flow.execute({ n: 1 })
      const before = yield* countRows
      yield* startProcess(Layer.empty, { retention: "1 second" })
      yield* Effect.andThen(openGate(define("Later"), 1), until(countRows, (rows) => rows <= before))
      assert.isTrue(yield* isStored(Flow, 1))
    })
  )

  test(
    "a parent that is resumed after a defect is woken by a child that was removed and has started again",
    Effect.gen(function*() {
      const Parent = define("Parent").annotate(Workflow.CaptureDefects, false)
      let isBroken = true
      const body = Effect.suspend(() =>
        isBroken
          ? Effect.andThen(Child.execute({ n: 1 }, { discard: true }), Effect.die("a bug"))
          : Child.execute({ n: 1 })
      )
      yield* startProcess(Parent.toLayer(() => body))
      yield* defectOf(Parent.execute({ n: 1 }))
      yield* startProcess(Child.toLayer(() => DurableDeferred.await(Gate)))
      yield* openGate(Child, 1)
      yield* untilResult(Child, 1, "Complete")
      yield* Tenant.transact(Admin.workflows.remove("Child", yield* Child.executionId({ n: 1 })))
      isBroken = false
      yield* Parent.resume(yield* Parent.executionId({ n: 1 }))
      yield* untilResult(Parent, 1, "Suspended")
      yield* openGate(Child, 1, "again")
      assert.strictEqual(yield* Parent.execute({ n: 1 }), "again")
    })
  )

  for (const how of ["was still running", "has been retried"]) {
    test(
      `a failed parent keeps a child that ${how}, so that its own retry gets the result`,
      Effect.gen(function*() {
        let isDown = true
        const call = Effect.suspend(() => isDown ? Effect.fail("down") : Effect.succeed("up"))
        const isRetried = how === "has been retried"
        const child = Child.execute({ n: 1 })
        const first = isRetried ? child : Effect.andThen(Child.execute({ n: 1 }, { discard: true }), call)
        yield* startProcess(Flow.toLayer(() => Effect.andThen(first, child)))
        const children = Child.toLayer(({ n }) => n === 1 && isRetried ? call : DurableDeferred.await(Gate))
        yield* startProcess(children, { retention: "2 seconds" })
        if (!isRetried) {
          // The failure spares the child, because another parent awaits it.
          const Other = define("Other")
          yield* startProcess(Other.toLayer(() => child))
          yield* Effect.andThen(Other.execute({ n: 1 }, { discard: true }), untilResult(Other, 1, "Suspended"))
        }
        assert.strictEqual(yield* Effect.flip(Flow.execute({ n: 1 })), "down")
        const failedAt = yield* Clock.currentTimeMillis
        yield* until(Clock.currentTimeMillis, (now) => now > failedAt)
        isDown = false
        yield* isRetried ? Admin.workflows.retryAll("Child") : openGate(Child, 1, "up")
        yield* untilResult(Child, 1, "Complete")
        // This execution ends later, so the cleaner has visited the first when it is gone.
        yield* Effect.all([openGate(Child, 2), Child.execute({ n: 2 })])
        yield* until(isStored(Child, 2), (isKept) => !isKept)
        yield* Admin.workflows.retryAll("Flow")
        assert.strictEqual(yield* Flow.execute({ n: 1 }), "up")
        yield* until(isStored(Child, 1), (isKept) => !isKept)
      })
    )
  }

  test(
    "two failed executions that are each other's parent expire",
    Effect.gen(function*() {
      const other = (n: number) => Flow.execute({ n: 1 - n }, { discard: true })
      const body = (n: number) => Effect.all([other(n), Effect.sleep(100 + 100 * n)])
      yield* startProcess(Flow.toLayer(({ n }) => Effect.andThen(body(n), Effect.fail("no"))), {
        retention: "1 second"
      })
      yield* Effect.flip(Flow.execute({ n: 0 }))
      yield* until(countRows, (rows) => rows === 0)
    })
  )

  test(
    "a child that one unfinished parent keeps does not keep the links of all its finished parents",
    Effect.gen(function*() {
      const Waiting = define("A waiting parent")
      const hasResult = yield* Latch.make()
      yield* startProcess(
        Layer.mergeAll(
          Waiting.toLayer(() =>
            Effect.all([Child.execute({ n: 0 }), hasResult.open, DurableDeferred.await(Gate)]).pipe(Effect.as("done"))
          ),
          Flow.toLayer(() => Child.execute({ n: 0 })),
          Child.toLayer(() => Effect.succeed("shared"))
        ),
        { retention: "1 second", leaseTimeout: "4 seconds" }
      )
      yield* Waiting.execute({ n: 0 }, { discard: true })
      // The parent may also be suspended while it waits for the child, when the child's result is not stored yet.
      yield* hasResult.await
      yield* untilResult(Waiting, 0, "Suspended")
      const before = yield* countRows
      yield* Effect.forEach([1, 2, 3], (n) => Flow.execute({ n }, { discard: true }))
      yield* until(countRows, (rows) => rows === before)
      const { parents } = yield* Tenant.transact(Admin.workflows.get("Child", yield* Child.executionId({ n: 0 })))
      assert.deepStrictEqual(parents.map(({ workflow }) => workflow), [Waiting._tag])
    })
  )
})
