/**
 * Names the work that a resume repeats. A step with a recorded result never runs again. But an activity that has failed under
 * `SuspendOnFailure` has none, although the timeline shows it, and it may have taken effect before it failed.
 */
import * as Effect from "effect/Effect"
import { CurrentAttempt } from "../../../store/transaction/attempt/service.ts"
import { type Address, isFinished } from "../../../workflows/storage/layout.ts"
import { printElement } from "../display/tupleSyntax.ts"
import { readStepsToRepeat } from "./failedSteps.ts"
import { requireExecution } from "./list.ts"
import { listFailedFinalizers } from "./repairs.ts"

export const warnOfResume = Effect.fnUntraced(function*({ id, workflow }: Address) {
  const tx = yield* CurrentAttempt
  const address = { workflow, id }
  const state = yield* requireExecution(tx, address, "snapshot")
  if (state === undefined || (isFinished(state) && state.canRunAgain !== true)) return undefined
  const finalizers = listFailedFinalizers(state)
  // An execution that compensates does not go back to its steps.
  const steps = finalizers.length > 0 ? [] : yield* readStepsToRepeat({ tx, address, values: false }, state)
  const repeated = [...new Set(steps.map(({ name }) => `the failed step ${printElement(name)}`)), ...finalizers]
  return repeated.length === 0 ? undefined : `This runs ${new Intl.ListFormat("en").format(repeated)} again. ` +
    "Work that was done before the failure can happen twice, unless it has an idempotency key."
})
