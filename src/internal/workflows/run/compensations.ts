/**
 * Records in an execution's history that its compensations have begun. They may undo recorded steps, as a refund undoes
 * a charge. An operator's retry must then say what was undone. If the compensations are an activity's own, its next
 * attempt gets new idempotency keys.
 */
import * as Effect from "effect/Effect"
import * as Scope from "effect/Scope"
import type { WorkflowInstance } from "effect/workflow/WorkflowEngine"
import type { KeyScope } from "../activities/idempotencyKeys.ts"
import type { Run } from "./runState.ts"

/**
 * Returns the effect to run when the function or activity of `instance` has failed. Its finalizer is added last, so the note
 * precedes the compensations, and is durable before their first activity.
 */
export const noteCompensations = (
  { loop }: Run,
  instance: WorkflowInstance["Service"],
  keys: KeyScope
): Effect.Effect<void> => {
  const note = Effect.sync(() => {
    if (instance.abandoned) return
    keys.role = "finalizer"
    loop.note(keys.compensationNote)
    // This makes the driver commit the note before it starts another activity.
    loop.hasNewEvents = true
  })
  return instance.scope.state._tag === "Empty" ? Effect.void : Scope.addFinalizer(instance.scope, note)
}
