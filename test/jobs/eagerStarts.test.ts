/** Tests the slots of a worker to which a workflow's start leases its job directly. */
import { assert } from "@effect/vitest"
import { Effect, Layer, Schema } from "effect"
import { Backend, DgenWorkflow } from "effect-dgen"
import { Activity, Workflow } from "effect/workflow"
import { controlledProcess, LEASE } from "../support/commits.ts"
import { race } from "../support/races.ts"

const Unlimited = Workflow.make("Order", { payload: { id: Schema.String }, idempotencyKey: ({ id }) => id })

/** Starts a worker, by default with one slot. Each execution takes 100 ms. */
const startWorker = Effect.fnUntraced(function*(concurrency: number = 1, limits: DgenWorkflow.Limits = {}) {
  const Order = Unlimited.annotate(DgenWorkflow.Limits, limits)
  const process = yield* controlledProcess
  const shipped: Array<string> = []
  const workflow = Order.toLayer(({ id }) =>
    Activity.make({ name: "ship", execute: Effect.delay(Effect.sync(() => void shipped.push(id)), 100) })
  )
  const context = yield* process.run(Layer.build(Layer.provideMerge(workflow, DgenWorkflow.layer({ concurrency }))))
  // A start is eager only once the worker has found the queue empty.
  yield* Effect.sleep(10)
  const start = (id: string) => process.run(Effect.provide(Order.execute({ id }, { discard: true }), context))
  return { ...process, shipped, start }
})

race("a start that conflicts gives its slot back", function*() {
  const { fail, shipped, start } = yield* startWorker()
  const { reached } = yield* fail("Conflict", LEASE)
  yield* Effect.all([start("a"), reached, Effect.sleep(500)])
  assert.deepStrictEqual(shipped, ["a"])
})

race("an execution that has found no free slot runs after the one that had it", function*() {
  const { shipped, start } = yield* startWorker()
  yield* Effect.all([start("a"), start("b"), Effect.sleep(500)])
  assert.deepStrictEqual(shipped, ["a", "b"])
})

race("an execution that has found the slot reserved runs after the start that had it has conflicted", function*() {
  const store = yield* controlledProcess
  const { hold, shipped, start } = yield* Effect.provideService(startWorker(), Backend.Backend, store.backend)
  const first = yield* hold(LEASE)
  yield* Effect.all([Effect.forkChild(start("a")), first.reached, start("b"), Effect.sleep(10)])
  yield* Effect.all([store.fail("Conflict", LEASE), first.release, Effect.sleep(500)])
  assert.sameMembers(shipped, ["a", "b"])
})

const rate = { limit: 1, window: "1 second" }
const limits = { maxRunning: 1, maxRunningPerConcurrencyKey: 1, rateLimit: rate, rateLimitPerConcurrencyKey: rate }
for (const [option, limit] of Object.entries(limits)) {
  race(`a start does not use a free slot beyond ${option}`, function*() {
    const { shipped, start } = yield* startWorker(5, { concurrencyKey: () => "key", [option]: limit })
    yield* Effect.all([start("a"), Effect.sleep(10), start("b"), Effect.sleep(150)])
    assert.deepStrictEqual(shipped, ["a"])
  })
}
