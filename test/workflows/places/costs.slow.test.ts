/** Counts what places cost: a hand-over, a wait, and a workflow that does not use them. */
import { assert, it } from "@effect/vitest"
import { Array, Clock, Effect, Layer, Logger, type Scope } from "effect"
import { Backend, DgenWorkflow, Tenant } from "effect-dgen"
import { DurableDeferred, type WorkflowEngine } from "effect/workflow"
import { run } from "../../../src/testing/Simulation.ts"
import { byTier } from "../../support/tier.ts"
import { aroundCommits } from "../observe.ts"
import { defineDeploy, gate, signal } from "./deployments.ts"

const HAND_OVERS = 8
const [SMALL, LARGE] = [25, byTier({ quick: 100, full: 5_000 })]

interface Counts {
  rows: number
  commits: number
}

/** Runs a program beside the worker of a workflow that waits for its signal, in virtual time. */
const withWorker = <A, E>(
  workflow: ReturnType<typeof defineDeploy>,
  program: (counts: Counts) => Effect.Effect<A, E, Tenant.Tenant | WorkflowEngine.WorkflowEngine | Scope.Scope>
) =>
  run(
    { seed: 1 },
    Effect.fnUntraced(function*() {
      const counts = { rows: 0, commits: 0 }
      const backend = yield* aroundCommits((commit) => (counts.commits++, commit), (rows) => counts.rows += rows)
      const worker = workflow.toLayer(() => DurableDeferred.await(gate("go"))).pipe(
        Layer.provideMerge(DgenWorkflow.layer({ maxCachedRuns: 0 })),
        Layer.provideMerge(Tenant.layer(["costs"])),
        Layer.provide(Layer.succeed(Backend.Backend, backend))
      )
      return yield* Effect.provide(program(counts), worker)
    })
  ).pipe(Effect.map(({ value }) => value), Effect.provide(Logger.layer([])))

const measure = (executions: number, keys: number, limit: number) => {
  const workflow = defineDeploy(limit)
  return withWorker(
    workflow,
    Effect.fnUntraced(function*(counts) {
      const startedAt = yield* Clock.currentTimeMillis
      for (const page of Array.chunksOf(Array.makeBy(executions, (n) => ({ id: `${n}`, env: `${n % keys}` })), 250)) {
        yield* Tenant.transact(Effect.forEach(page, (payload) => DgenWorkflow.startTx(workflow, payload)))
      }
      // A worker's search for stale places reads all places. It runs after 150 seconds, and next after 310.
      yield* Effect.sleep(startedAt + 200_000 - (yield* Clock.currentTimeMillis))
      const atRest = { ...counts }
      yield* Effect.sleep("1 minute")
      const before = { ...counts }
      for (let n = 0; n < HAND_OVERS; n++) yield* Effect.andThen(signal("go", `${n}`), Effect.sleep("1 second"))
      return {
        idleRows: before.rows - atRest.rows,
        rows: counts.rows - before.rows,
        commits: counts.commits - before.commits
      }
    })
  )
}

const SHAPES: Record<string, (size: number) => Parameters<typeof measure>> = {
  waiters: (size) => [size, 1, 1],
  keys: (size) => [2 * size, size, 1],
  places: (size) => [size + HAND_OVERS, 1, size]
}

for (const [name, shape] of Object.entries(SHAPES)) {
  it.live(`neither a hand-over nor an idle minute costs more with more ${name}`, () =>
    Effect.gen(function*() {
      const [small, large] = [yield* measure(...shape(SMALL)), yield* measure(...shape(LARGE))]
      assert.isAtLeast(small.commits, 3 * HAND_OVERS)
      for (const cost of ["idleRows", "rows", "commits"] as const) {
        assert.isAtMost(large[cost], 1.3 * small[cost], `${cost}: ${JSON.stringify([small, large])}`)
      }
    }))
}
