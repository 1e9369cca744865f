/** Tests joint transactions under random faults and latencies. `workflows/joint/` has the tests for each store. */
import { assert, it } from "@effect/vitest"
import { Effect, Latch, Layer, Logger, type Scope } from "effect"
import type { Backend } from "effect-dgen"
import { Activity, DurableDeferred, Workflow } from "effect/workflow"
import { type Faults, run } from "../../../src/testing/Simulation.ts"
import {
  ALL,
  Approval,
  countLeaves,
  execute,
  executeAndApprove,
  executionsIn,
  makeOrders,
  NUMBERS,
  options,
  Order,
  withHook,
  withWorker
} from "../../workflows/joint/orders.ts"

/** Runs the program in a simulated process, because only those have the faults and the latency. */
const simulate = (
  program: () => Effect.Effect<unknown, unknown, Backend.Backend | Scope.Scope>,
  faults: Faults = {},
  seed = 1
) =>
  run(
    { seed, faults: { latencyMillis: 2, ...faults } },
    (world) => Effect.flatMap(world.spawn("main", program()), ({ exit }) => Effect.flatten(exit))
  ).pipe(Effect.provide(Logger.layer([])))

it.live.each([1, 2, 3])(
  "each activity runs once although responses to joint commits are lost (seed %d)",
  (seed) =>
    simulate(
      () => {
        const orders = makeOrders(DurableDeferred.await(Approval))
        let lostCount = 0
        const counting = withHook((request, commit) =>
          Effect.tapError(commit, ({ isMaybeCommitted }) =>
            Effect.sync(() => {
              if (isMaybeCommitted && executionsIn(request, "mark").length > 1) lostCount++
            }))
        )
        return Effect.map(counting(withWorker(orders.layer, executeAndApprove)), () => {
          orders.assertRanOnce()
          assert.isAbove(lostCount, 0)
        })
      },
      { commitUnknown: 0.4, conflict: 0.05 },
      seed
    )
)

it.live.each([1, 2, 3])(
  "a parent is woken by children that end while it suspends in their worker (seed %d)",
  (seed) => simulate(() => countLeaves(4), {}, seed)
)

it.live("a result that wakes a parent notifies other processes at once, whatever shares its commit", () =>
  Effect.gen(function*() {
    const seen: Array<{ readonly isJoint: boolean; readonly isAwaited: boolean | undefined }> = []
    const program = Effect.fnUntraced(function*() {
      const gate = yield* Latch.make()
      const orders = makeOrders(Activity.make({ name: "pack", execute: gate.await }))
      const Parent = Workflow.make("Parent", options)
      const child = yield* Order.executionId({ n: 20 })
      let last: typeof seen[number] | undefined
      const recording = withHook((request, commit) => {
        const ids = executionsIn(request, "result")
        if (ids.includes(child)) last = { isJoint: ids.length > 1, isAwaited: request.isAwaited }
        return commit
      })
      const all = Effect.forEach(
        NUMBERS,
        (n) => Effect.delay(n === 20 ? Parent.execute({ n }) : execute(n), n * 10),
        ALL
      )
      const workflows = Layer.merge(orders.layer, Parent.toLayer(({ n }) => execute(n)))
      yield* recording(withWorker(workflows, Effect.all([all, Effect.delay(gate.open, "800 millis")], ALL)))
      seen.push(last!)
    })
    // The random latencies decide whether the child's result shares its commit.
    for (let seed = 1; seed <= 20 && !seen.some(({ isJoint }) => isJoint); seed++) yield* simulate(program, {}, seed)
    assert.deepStrictEqual(seen.at(-1), { isJoint: true, isAwaited: true })
  }))
