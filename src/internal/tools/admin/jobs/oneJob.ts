/** Looks up one job for an admin operation, and cancels or removes it unless its guard says that it has changed. */
import * as Effect from "effect/Effect"
import type { Transaction } from "../../../../Transaction.ts"
import type * as Tuple from "../../../../Tuple.ts"
import { checkId, genericJobScope, type JobScope } from "../../../jobs/definition/model.ts"
import * as Operations from "../../../jobs/operations/operations.ts"
import { hasEndedCancelled } from "../../../jobs/storage/cancelHints.ts"
import { tryLoad } from "../../../jobs/storage/load.ts"
import { hasEnded } from "../../../jobs/storage/parents.ts"
import { withAttempt } from "../../../store/transaction/attempt/service.ts"
import { command, say } from "../display/wording.ts"
import type { InvalidOption } from "../operation/errors.ts"
import { refuseDamaged, refusedByTarget } from "../operation/refusals.ts"
import { type OfType, workflowOf } from "../shared/jobTypeNames.ts"
import { type JobGuard, pinJob, requireUnchanged } from "./confirmed.ts"
import { withTypeOfJob } from "./jobTypes.ts"

export interface Job extends OfType {
  readonly id: Tuple.Element
}

/** Runs an operation on a valid id of a job type that exists. */
export const onJob =
  <I extends Job, A, E>(use: (jobScope: JobScope, input: I) => Effect.Effect<A, E, Transaction>) => (input: I) =>
    withTypeOfJob(
      input.type,
      (model) =>
        Effect.andThen(
          checkId(model, input.id),
          withAttempt((tx) => use({ ...genericJobScope(tx, input.type), model }, input))
        )
    )

export const DAMAGED_JOB_PROBLEM = say`refers to a job whose stored row is damaged. Remove the job with ${
  command("jobs.remove")
}`

export const pinOne = onJob((jobScope, { id }: Job) => pinJob(jobScope, id))

/** An execution without its job would never run again or expire. `Admin.workflows.resume` replaces a damaged job. */
export const refuseWorkflowType = (type: Tuple.Element): Effect.Effect<void, InvalidOption> =>
  workflowOf(type) !== undefined ? refusedByTarget("type", WORKFLOW_JOB_PROBLEM) : Effect.void

const WORKFLOW_JOB_PROBLEM = "refers to a job type that belongs to a workflow, whose executions need their jobs. " +
  "Interrupt or remove an execution with `effect-dgen workflows interrupt` or Admin.workflows"

/** Refuses a job that has ended in another way, so that neither the report nor the audit trail claims a cancel. */
export const cancelJob = onJob(Effect.fnUntraced(function*(jobScope: JobScope, { id, ...guard }: Job & JobGuard) {
  const row = yield* tryLoad(jobScope, id)
  if (row === "unreadable") return yield* refuseDamaged("id", DAMAGED_JOB_PROBLEM)
  if (row !== undefined) yield* requireUnchanged(row, guard)
  const state = yield* Operations.cancel(jobScope.model, id)
  if (row === undefined || !hasEnded(row.state) || hasEndedCancelled(row)) return state
  return yield* refusedByTarget("id", `refers to a job that is already ${state}, so nothing was changed`)
}))

export const removeJob = onJob(Effect.fnUntraced(function*(jobScope: JobScope, { id, type, ...guard }: Job & JobGuard) {
  const row = yield* tryLoad(jobScope, id)
  if (typeof row === "object") yield* Effect.andThen(refuseWorkflowType(type), requireUnchanged(row, guard))
  yield* Operations.remove(jobScope.model, id)
}))
