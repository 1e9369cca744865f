/** Finds the deferred that the options of `completeTx` address, with a token or with a workflow and its key. */
import * as Effect from "effect/Effect"
import * as Predicate from "effect/Predicate"
import type * as DurableDeferred from "effect/workflow/DurableDeferred"
import type { InvalidOption } from "../../base/diagnostics/invalidOption.ts"
import { computeExecutionId } from "../storage/executionKeys.ts"
import { parseToken, rejectSignal } from "./deferredTokens.ts"

export const parseTarget = (
  deferred: DurableDeferred.Any,
  { key, token, workflow }: { readonly token?: string; readonly workflow?: unknown; readonly key?: unknown }
): Effect.Effect<Pick<DurableDeferred.TokenParsed, "workflowName" | "executionId" | "deferredName">, InvalidOption> => {
  if (workflow === undefined && key === undefined) return parseToken(deferred, token!)
  if (token !== undefined) {
    return rejectSignal("token", "must be left out: give a token, or a workflow and its key, but not both")
  }
  const workflowName = Predicate.hasProperty(workflow, "_tag") ? workflow._tag : undefined
  if (typeof workflowName !== "string") return rejectSignal("workflow", "must be a workflow")
  if (typeof key !== "string") return rejectSignal("key", "must be a string, as the workflow's idempotencyKey returns")
  return Effect.succeed({
    workflowName,
    executionId: computeExecutionId(workflowName, key),
    deferredName: deferred.name
  })
}
