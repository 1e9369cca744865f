import { Effect, Layer, Schema } from "effect"
import { DgenWorkflow } from "effect-dgen"
import { Activity, Workflow } from "effect/workflow"
import { randomUUID } from "node:crypto"
import { startApplication } from "../support/library.ts"
import type { Participant } from "../support/load.ts"
import { queryOnce } from "../support/sql.ts"
import { executeRepeatedly, type Settings, STEPS } from "./threeSteps.ts"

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

export const start = async ({ callers, url }: Settings): Promise<Participant> => {
  const runtime = await startApplication(url, Layer.provideMerge(worker, DgenWorkflow.layer()))
  return {
    run: executeRepeatedly(callers, () => runtime.runPromise(ThreeSteps.execute({ id: randomUUID() }))),
    countStored: () =>
      queryOnce(
        url,
        "SELECT count(*)::int AS executions FROM effect_dgen.workflow_executions WHERE status = 'succeeded'"
      )
  }
}
