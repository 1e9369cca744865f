/**
 * Guards the requeue of a job that has been dead for a long time. A dead job stays until someone removes it, but what
 * keeps its work from happening twice does not: a workflow's execution that the job has started is removed after 30 days
 * by default, and the requeued job would start it again.
 */
import * as Duration from "effect/Duration"
import * as Effect from "effect/Effect"
import type * as Tuple from "../../../Tuple.ts"
import { logWarning } from "../../base/telemetry/logging.ts"
import { DeadTooLong } from "../definition/errors.ts"
import type { JobScope } from "../definition/model.ts"
import { labelsOfType } from "../definition/typeNames.ts"
import type { StoredJobRow } from "../storage/row.ts"

/** The default retention of a workflow's executions. */
const MAX_DEAD_MILLIS = Duration.toMillis("30 days")

/**
 * Returns whether only a forced requeue may revive a job. The job of a workflow's execution is exempt, because
 * it only continues that execution, whose history prevents a repetition.
 */
export const isDeadTooLong = ({ model, tx }: Omit<JobScope, "keys">, row: StoredJobRow): boolean =>
  row.state === "dead" && tx.timeMillis - row.endedAt > MAX_DEAD_MILLIS && labelsOfType(model.type).kind !== "workflow"

/** What an operator is told about the id of a job or a durable action that has been dead too long. */
export const DEAD_TOO_LONG_PROBLEM =
  "refers to work that has been dead for over 30 days, and could repeat a payment or " +
  "a workflow, so nothing was changed. Check that the work was not done, and then add --force or { force: true }"

/** Logs what a `requeueAll` has left dead. */
export const warnOfSkipped = (subject: string, skipped: string): Effect.Effect<void> =>
  logWarning(
    `${subject}: requeueAll has skipped ${skipped}. Such old work could repeat a payment or a workflow. ` +
      "Check that it was not done, and then pass { force: true }"
  )

export const refuseIfDeadTooLong = (
  jobScope: JobScope,
  id: Tuple.Element,
  row: StoredJobRow
): Effect.Effect<void, DeadTooLong> =>
  isDeadTooLong(jobScope, row) ? Effect.fail(new DeadTooLong({ type: jobScope.model.type, id })) : Effect.void
