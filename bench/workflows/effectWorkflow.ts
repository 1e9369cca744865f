/** The three-step workflow of `bench/workflows/main.ts`, on any engine for Effect's workflow API. */
import { Effect, Layer, ManagedRuntime, Schema } from "effect"
import { Activity, Workflow, type WorkflowEngine } from "effect/workflow"
import { randomUUID } from "node:crypto"
import type { Participant } from "../support/load.ts"
import { STEPS, workflowParticipant } from "./threeSteps.ts"

const ThreeSteps = Workflow.make("ThreeSteps", {
  payload: { id: Schema.String },
  success: Schema.Int,
  idempotencyKey: ({ id }) => id
})

const steps = STEPS.map((name) => Activity.make({ name, success: Schema.Int, execute: Effect.succeed(1) }))

const worker = ThreeSteps.toLayer(Effect.fnUntraced(function*() {
  let total = 0
  for (const step of steps) total += yield* step
  return total
}))

export const startEngine = async <E>(
  engine: Layer.Layer<WorkflowEngine.WorkflowEngine, E>,
  isWorker: boolean
): Promise<Participant> => {
  const runtime = ManagedRuntime.make(isWorker ? Layer.provideMerge(worker, engine) : engine)
  const execute = () => runtime.runPromise(ThreeSteps.execute({ id: randomUUID() }))
  // The cluster acquires its shards before the first execution ends.
  await execute()
  return workflowParticipant(execute)
}
