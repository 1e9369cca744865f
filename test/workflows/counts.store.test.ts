/** Tests the counts of executions by status. Every workflow suite also compares them with the index when a test ends. */
import { assert, inject } from "@effect/vitest"
import { Array, Effect, Record, Stream } from "effect"
import { Admin, DgenWorkflow, Tenant, type Transaction } from "effect-dgen"
import { countChange, StatusChanges } from "../../src/internal/executions/counts.ts"
import { withAttempt } from "../../src/internal/store/transaction/attempt/service.ts"
import { jobScopeOf } from "../../src/internal/workflows/storage/stateMachine.ts"
import { inTenant, interceptedTenant, touches } from "../server/support.ts"
import { awaitGate, awaitSignal, finish, Flow, inOrder, start, startFlow, untilStatus } from "./observe.ts"
import { step, workflowSuite } from "./support.ts"

const { transact } = Tenant
const { workflows } = Admin

/** The counts that are not 0. */
const counts = Effect.map(transact(workflows.types()), ({ items }) => Record.filter(items[0]!.counts, (n) => n !== 0))

const idOf = (n: number) => Flow.executionId({ n })
const startTx = (n: number) => DgenWorkflow.startTx(Flow, { n })
const jobScope = withAttempt((tx) => Effect.succeed(jobScopeOf(tx, { workflow: "Flow", id: "" })))

workflowSuite("counts", (test) => {
  test(
    "the counts follow executions through every status, a retry and their removal",
    Effect.gen(function*() {
      yield* Effect.forEach([1, 2, 3, 4, 1], (n) => start(n))
      assert.deepStrictEqual(yield* counts, { running: 4 })
      const worker = yield* startFlow((n) =>
        inOrder(step([], "first"), awaitGate, step([], "last", n === 2 ? Effect.fail("no") : undefined))
      )
      yield* Effect.forEach([1, 2, 3, 4], (n) => untilStatus("suspended", n))
      assert.deepStrictEqual(yield* counts, { suspended: 4 })
      yield* Effect.all([finish(1), Effect.flip(finish(2)), Flow.interrupt(yield* idOf(3))])
      yield* untilStatus("interrupted", 3)
      yield* Effect.all([worker.stop, startFlow(awaitSignal("renamed")), Flow.resume(yield* idOf(4))])
      yield* untilStatus("stopped", 4)
      assert.deepStrictEqual(yield* counts, { succeeded: 1, failed: 1, interrupted: 1, stopped: 1 })
      yield* transact(Admin.jobs.pause(["effect-dgen/workflow", "Flow"]))
      yield* transact(workflows.retry("Flow", yield* idOf(2)))
      yield* transact(workflows.remove("Flow", yield* idOf(4), { force: true }))
      yield* transact(DgenWorkflow.removeTx(Flow, "1"))
      assert.deepStrictEqual(yield* counts, { running: 1, interrupted: 1 })
    })
  )

  test(
    "a change that two fibers of one transaction make counts once",
    Effect.gen(function*() {
      const twice = <A, E>(effect: Effect.Effect<A, E, Transaction.Transaction>) =>
        transact(Effect.all([effect, effect], { concurrency: 2 }))
      yield* twice(startTx(1))
      yield* startFlow(awaitGate)
      yield* untilStatus("suspended")
      yield* twice(workflows.resume("Flow", yield* idOf(1)))
      yield* Effect.all([finish(1), finish(2)])
      yield* twice(DgenWorkflow.removeTx(Flow, "1"))
      assert.deepStrictEqual(yield* counts, { succeeded: 1 })
    })
  )

  test.slow(
    "a transaction counts any number of starts with one write, and the counts read no execution",
    Effect.gen(function*() {
      const prefix = StatusChanges.prefixOf((yield* transact(jobScope)).keys)
      const writes: Array<string> = []
      let rowsRead = 0
      const observed = inTenant(
        yield* interceptedTenant({
          rows: (rows) => void (rowsRead += rows.length),
          after: ({ mutations }) =>
            Effect.sync(() => void writes.push(...mutations.filter(touches(prefix)).map(({ op }) => op)))
        })
      )
      // A real store limits a transaction to 5 seconds of real time.
      const batches = Array.chunksOf(Array.range(1, 1_100), inject("store") === "memory" ? 1_100 : 100)
      for (const batch of batches) yield* observed(transact(Effect.forEach(batch, startTx)))
      assert.deepStrictEqual(writes, batches.map(() => "add"))
      rowsRead = 0
      assert.deepStrictEqual(yield* observed(counts), { running: 1_100 })
      assert.isBelow(rowsRead, 50)
    })
  )

  test(
    "the consistency check reports a wrong count of executions",
    Effect.gen(function*() {
      yield* start()
      yield* transact(Effect.map(jobScope, (scope) => countChange(scope, undefined, "failed")))
      const findings = yield* Stream.runCollect(Admin.tenants.check())
      assert.deepStrictEqual(findings.map(({ problem }) => problem), [
        "the counter shows 1 failed executions, but found 0"
      ])
      yield* transact(Effect.map(jobScope, (scope) => countChange(scope, "failed", undefined)))
    })
  )
})
