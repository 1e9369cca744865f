import { Effect, Layer, Schema } from "effect"
import { Admin, DgenWorkflow, Tenant } from "effect-dgen"
import { Activity, Workflow } from "effect/workflow"
import { randomUUID } from "node:crypto"
import { startApplication } from "../support/library.ts"
import type { Participant } from "../support/load.ts"
import { CONCURRENCY, executeRepeatedly, type OpenQueue, type Settings, STEPS } from "./threeSteps.ts"

const ThreeSteps = Workflow.make("ThreeSteps", {
  payload: { id: Schema.String },
  success: Schema.Int,
  idempotencyKey: ({ id }) => id
})

const steps = STEPS.map((name) => Activity.make({ name, success: Schema.Int, execute: Effect.succeed(1) }))

const worker = (onEnd?: () => void) =>
  ThreeSteps.toLayer(Effect.fnUntraced(function*() {
    let total = 0
    for (const step of steps) total += yield* step
    onEnd?.()
    return total
  }))

const countStored = Effect.map(
  Tenant.transact(Admin.workflows.types()),
  ({ items }) => ({ executions: items[0]!.counts.succeeded })
)

export const start = async ({ callers, url }: Settings): Promise<Participant> => {
  const runtime = await startApplication(url, Layer.provideMerge(worker(), DgenWorkflow.layer()))
  return {
    run: executeRepeatedly(callers, () => runtime.runPromise(ThreeSteps.execute({ id: randomUUID() }))),
    countStored: () => runtime.runPromise(countStored)
  }
}

export const openQueue: OpenQueue = async (url, onEnd) => {
  const runtime = await startApplication(url, DgenWorkflow.layer({ concurrency: CONCURRENCY }))
  return {
    add: () => runtime.runPromise(ThreeSteps.execute({ id: randomUUID() }, { discard: true })),
    work: (isDrained) => runtime.runPromise(Effect.provide(Effect.promise(() => isDrained), worker(onEnd))),
    countStored: () => runtime.runPromise(countStored)
  }
}
