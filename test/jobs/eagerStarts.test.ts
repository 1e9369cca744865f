/** Tests the slots of a worker to which a workflow's start leases its job directly. */
import { assert } from "@effect/vitest"
import { Effect, Layer, Schema } from "effect"
import { DgenWorkflow } from "effect-dgen"
import { Activity, Workflow } from "effect/workflow"
import { controlledProcess } from "../support/commits.ts"
import { race } from "../support/races.ts"

const Order = Workflow.make("Order", { payload: { id: Schema.String }, idempotencyKey: ({ id }) => id })

/** Starts a worker with one slot. Each execution takes 100 ms. */
const startWorker = Effect.gen(function*() {
  const process = yield* controlledProcess
  const shipped: Array<string> = []
  const workflow = Order.toLayer(({ id }) =>
    Activity.make({ name: "ship", execute: Effect.delay(Effect.sync(() => void shipped.push(id)), 100) })
  )
  const context = yield* process.run(Layer.build(Layer.provideMerge(workflow, DgenWorkflow.layer({ concurrency: 1 }))))
  // A start is eager only once the worker has found the queue empty.
  yield* Effect.sleep(10)
  const start = (id: string) => process.run(Effect.provide(Order.execute({ id }, { discard: true }), context))
  return { ...process, shipped, start }
})

race("a start that conflicts gives its slot back", function*() {
  const { fail, shipped, start } = yield* startWorker
  const { reached } = yield* fail("Conflict", "lease")
  yield* Effect.all([start("a"), reached, Effect.sleep(500)])
  assert.deepStrictEqual(shipped, ["a"])
})

race("an execution that has found no free slot runs after the one that had it", function*() {
  const { shipped, start } = yield* startWorker
  yield* Effect.all([start("a"), start("b"), Effect.sleep(500)])
  assert.deepStrictEqual(shipped, ["a", "b"])
})
