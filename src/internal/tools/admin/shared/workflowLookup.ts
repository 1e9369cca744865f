/** Looks up a workflow by its name. Executions run as jobs, so the operations on jobs and their keys need this too. */
import * as Effect from "effect/Effect"
import * as Tuple from "../../../../Tuple.ts"
import { formatArgument } from "../../../base/diagnostics/formatValue.ts"
import { child } from "../../../base/redaction/mask.ts"
import { marksSecret } from "../../../base/redaction/storedMask.ts"
import { JobType } from "../../../jobs/definition/layout.ts"
import { ID_LIMIT_BYTES } from "../../../jobs/definition/model.ts"
import { TYPE_PREFIXES } from "../../../jobs/definition/typeNames.ts"
import { readJobManifest } from "../../../jobs/storage/manifest.ts"
import { readTypeNames } from "../../../jobs/storage/typeFamilies.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import { jobTypeOf } from "../../../workflows/storage/stateMachine.ts"
import * as Input from "../operation/input.ts"
import { failNotAmong } from "../operation/nameLookup.ts"

/** Maximum number of workflows that an operation on all workflows reads. */
export const MAX_WORKFLOWS = 500

/** The field for the name of a workflow or the id of an execution. */
export const nameField = (description: string) =>
  Input.fromValidator<string>(
    (name) =>
      typeof name === "string" && name.isWellFormed() && Tuple.pack([name]).length <= ID_LIMIT_BYTES
        ? undefined
        : `must be a well-formed string of at most ${ID_LIMIT_BYTES} bytes, not ${formatArgument(name)}`,
    "text",
    description
  )

/** Reads the names of workflows. Registering a workflow or starting an execution leaves a key of its job type. */
export const readWorkflowNames = (tx: Attempt, limit: number, cursor?: string) =>
  Effect.map(
    readTypeNames(tx, TYPE_PREFIXES.workflow, limit, cursor),
    (page) => ({ ...page, items: page.items.filter((name) => typeof name === "string") })
  )

export const requireWorkflow = Effect.fnUntraced(function*(tx: Attempt, workflow: string) {
  if (yield* JobType.has(tx, [jobTypeOf(workflow)])) return
  return yield* failNotAmong("workflow", workflow, (yield* readWorkflowNames(tx, MAX_WORKFLOWS)).items)
})

/**
 * Whether tools may show idempotency keys and concurrency keys. They derive from payloads, so not if any version
 * redacts part of the payload. The job type's manifest says which parts are redacted, and its child `"0"` is the
 * payload.
 */
export const mayShowKeys = (tx: Attempt, workflow: string): Effect.Effect<boolean> =>
  Effect.map(readJobManifest(tx, jobTypeOf(workflow)), (mask) => mask === undefined || !marksSecret(child(mask, "0")))
