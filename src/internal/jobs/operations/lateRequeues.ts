/**
 * Guards the requeue of a job that has been dead for a long time. A dead job stays until someone removes it, but what
 * keeps its work from happening twice does not: a workflow's execution that the job has started is removed after 30 days
 * by default, and the requeued job would start it again.
 */
import * as Duration from "effect/Duration"
import * as Effect from "effect/Effect"
import type * as Tuple from "../../../Tuple.ts"
import { DeadTooLong } from "../definition/errors.ts"
import type { JobScope } from "../definition/model.ts"
import { labelsOfType } from "../definition/typeNames.ts"
import type { StoredJobRow } from "../storage/row.ts"

/** The default retention of a workflow's executions. */
const MAX_DEAD_MILLIS = Duration.toMillis("30 days")

/**
 * Returns whether only a forced requeue may revive a job. The library's own job types are exempt. Skipping a server's
 * old durable actions, for example, would run its later ones out of order.
 */
export const isDeadTooLong = ({ model, tx }: Omit<JobScope, "keys">, row: StoredJobRow): boolean =>
  row.state === "dead" && tx.timeMillis - row.endedAt > MAX_DEAD_MILLIS && labelsOfType(model.type).kind === "job"

export const refuseIfDeadTooLong = (
  jobScope: JobScope,
  id: Tuple.Element,
  row: StoredJobRow
): Effect.Effect<void, DeadTooLong> =>
  isDeadTooLong(jobScope, row) ? Effect.fail(new DeadTooLong({ type: jobScope.model.type, id })) : Effect.void
