/** Tests how a signal is addressed, that an edited token completes nothing, and what `completeTx` says of a signal. */
import { assert } from "@effect/vitest"
import { Effect, Exit } from "effect"
import { DgenWorkflow, Tenant } from "effect-dgen"
import { DurableDeferred, WorkflowEngine } from "effect/workflow"
import {
  awaitGate,
  awaitSignal,
  concurrently,
  detailOf,
  Flow,
  start,
  startFlow,
  storedSleep,
  untilStatus,
  untilWaiting
} from "./observe.ts"
import { countRows, defectOf, Gate, workflowSuite } from "./support.ts"

const naming = (name: string, executionId: string) => ({
  token: DurableDeferred.tokenFromExecutionId(DurableDeferred.make(name), { workflow: Flow, executionId }),
  exit: Exit.succeed("done")
})

const complete = (n: number, value = "done") =>
  DgenWorkflow.completeTx(Gate, { workflow: Flow, key: Flow.idempotencyKey({ n }), exit: Exit.succeed(value) })

workflowSuite("tokens", (test) => {
  test(
    "completeTx says whether a signal was stored, was early, or was a repetition",
    Effect.gen(function*() {
      yield* startFlow(awaitGate)
      const twice = (n: number) => Tenant.transact(Effect.all([complete(n), complete(n, "again")], { concurrency: 2 }))
      yield* Effect.andThen(start(1), untilWaiting("gate"))
      assert.deepStrictEqual(yield* twice(1), ["stored", "alreadyCompleted"])
      assert.deepStrictEqual(yield* twice(2), ["storedBeforeStart", "alreadyCompleted"])
      const started = Effect.andThen(DgenWorkflow.startTx(Flow, { n: 3 }), complete(3))
      assert.strictEqual(yield* Tenant.transact(started), "stored")
      for (const n of [1, 2, 3]) {
        assert.strictEqual(yield* Flow.execute({ n }), "done")
        assert.strictEqual(yield* Tenant.transact(complete(n)), "alreadyCompleted")
      }
    })
  )

  for (
    const [status, body] of [
      ["succeeded", Effect.succeed("early")],
      ["failed", Effect.die("a bug")],
      ["interrupted", awaitSignal("other")]
    ] as const
  ) {
    test(
      `completeTx says that a signal came after the end of an execution that has the status ${status}`,
      Effect.gen(function*() {
        yield* startFlow(body)
        const id = yield* start()
        if (status === "interrupted") yield* Flow.interrupt(id)
        yield* untilStatus(status)
        assert.strictEqual(yield* Tenant.transact(complete(1)), "afterEnd")
      })
    )
  }

  test(
    "a signal with a key in place of an execution's id, or without one address, is refused and stores nothing",
    Effect.gen(function*() {
      yield* startFlow(awaitGate)
      const [id] = yield* Effect.all([start(), untilWaiting("gate")])
      const before = yield* countRows
      const refusal = (options: any) => defectOf(Tenant.transact(DgenWorkflow.completeTx(Gate, options)))
      for (const wrong of ["1", "", `${id}0`, id.toUpperCase()]) {
        assert.include(yield* refusal(naming("gate", wrong)), "cannot be the id of an execution")
        const done = DurableDeferred.done(Gate, naming("gate", wrong))
        assert.include(yield* defectOf(done), "cannot be the id of an execution")
      }
      const { exit, token } = naming("gate", id)
      assert.include(yield* refusal({ exit }), "token")
      assert.include(yield* refusal({ exit, token, workflow: Flow, key: "1" }), "not both")
      assert.include(yield* refusal({ exit, workflow: Flow, key: 1 }), "must be a string")
      assert.include(yield* refusal({ exit, workflow: "Flow", key: "1" }), "must be a workflow")
      assert.strictEqual(yield* countRows, before)
    })
  )

  test(
    "an interrupt with a key in place of an execution's id is refused, and the execution goes on",
    Effect.gen(function*() {
      yield* startFlow(awaitGate)
      yield* Effect.all([start(), untilWaiting("gate")])
      const key = Flow.idempotencyKey({ n: 1 })
      const engine = yield* WorkflowEngine.WorkflowEngine
      const interrupts = [
        defectOf(Tenant.transact(DgenWorkflow.interruptTx(Flow, key))),
        defectOf(Flow.interrupt(key)),
        defectOf(engine.interruptUnsafe(Flow, key))
      ]
      for (const refusal of interrupts) assert.include(yield* refusal, "cannot be the id of an execution")
      yield* Tenant.transact(complete(1))
      assert.strictEqual(yield* Flow.execute({ n: 1 }), "done")
    })
  )

  test(
    "the engine starts no execution with an id that its signals and interrupts would refuse",
    Effect.gen(function*() {
      const engine = yield* WorkflowEngine.WorkflowEngine
      const before = yield* countRows
      const started = engine.execute(Flow, { executionId: "order-7", payload: { n: 1 }, discard: true })
      assert.include(yield* defectOf(started), "cannot be the id of an execution")
      assert.strictEqual(yield* countRows, before)
    })
  )

  test(
    "a token that names another deferred or a timer is rejected, and changes nothing",
    Effect.gen(function*() {
      yield* startFlow(concurrently(awaitSignal("approval"), storedSleep("cool", "1 day")))
      const [id, before] = yield* Effect.all([start(), untilWaiting("approval")])
      for (
        const name of ["approval", "DurableClock/cool", "gate2", "gate/payout", `DurableQueue/q/${"a".repeat(32)}`]
      ) {
        const problem = `must name the deferred "gate", not "${name}"`
        assert.include(yield* defectOf(DurableDeferred.done(Gate, naming(name, id))), problem)
        assert.include(yield* defectOf(Tenant.transact(DgenWorkflow.completeTx(Gate, naming(name, id)))), problem)
      }
      assert.deepStrictEqual(yield* detailOf(), before)
    })
  )

  test(
    "a deferred accepts the token of one of its attempts",
    Effect.gen(function*() {
      yield* startFlow(Effect.flatMap(Gate.withActivityAttempt, DurableDeferred.await))
      yield* DurableDeferred.done(Gate, naming("gate/1", yield* start()))
      assert.strictEqual(yield* Flow.execute({ n: 1 }), "done")
    })
  )
})
