/**
 * Confines an operation to the jobs that an operator has confirmed. While a question is open, jobs arrive, start and
 * end, and an id can be used again. A tool therefore passes the `state` that it has shown, and the time `asOf`.
 */
import type * as DateTime from "effect/DateTime"
import * as Effect from "effect/Effect"
import type * as Tuple from "../../../../Tuple.ts"
import { allReads } from "../../../base/runtime/eager.ts"
import { type State, STATES } from "../../../jobs/definition/layout.ts"
import { type JobScope, type JobTypeModel, withJobScope } from "../../../jobs/definition/model.ts"
import { readEnded } from "../../../jobs/storage/indexes.ts"
import { tryLoad } from "../../../jobs/storage/load.ts"
import { hasEnded } from "../../../jobs/storage/parents.ts"
import type { StoredJobRow } from "../../../jobs/storage/row.ts"
import { CurrentAttempt } from "../../../store/transaction/attempt/service.ts"
import type { InvalidOption } from "../operation/errors.ts"
import * as Input from "../operation/input.ts"
import { refuseChanged } from "../operation/refusals.ts"

/**
 * The options with which an operation on one job fails if the job has changed.
 *
 * @stability unstable
 */
export interface JobGuardOptions {
  /** The state that the job must be in. Default: any. */
  readonly state?: State | undefined
  /** The job must not have been added or have ended after this time. Default: no limit. */
  readonly asOf?: DateTime.DateTime.Input
}

export const JOB_GUARD = {
  state: Input.optional(Input.oneOf(STATES, "The state that the job must be in")),
  asOf: Input.asOf
}

export type JobGuard = Partial<Input.Decoded<typeof JOB_GUARD>>

const addedOrEndedAt = (row: StoredJobRow): number => Math.floor(hasEnded(row.state) ? row.endedAt : row.addedAt)

export const pinJob = (jobScope: JobScope, id: Tuple.Element): Effect.Effect<JobGuard> =>
  Effect.map(
    tryLoad(jobScope, id),
    (row) => typeof row === "object" ? { state: row.state, asOf: addedOrEndedAt(row) } : {}
  )

export const requireUnchanged = (
  row: StoredJobRow,
  { asOf = Infinity, state = row.state }: JobGuard
): Effect.Effect<void, InvalidOption> => {
  if (state !== row.state) return refuseChanged("state", `the job is ${row.state}, not ${state}`)
  if (addedOrEndedAt(row) <= asOf) return Effect.void
  return refuseChanged("asOf", `the job ${hasEnded(row.state) ? "has ended" : "was added"} again since then`)
}

/**
 * Returns the `asOf` that selects the jobs that are in a state now. For jobs that have ended, it is the latest end, because
 * the clock of their workers can be behind that of the tool.
 */
export const pinJobs = Effect.fnUntraced(function*(models: ReadonlyArray<JobTypeModel>, state: State | undefined) {
  const { timeMillis } = yield* CurrentAttempt
  if (state === undefined || !hasEnded(state)) return { asOf: Math.ceil(timeMillis) }
  const readLast = (jobScope: JobScope) => readEnded(jobScope, state, { limit: 1, reverse: true, snapshot: true })
  const last = yield* allReads(models.map((model) => withJobScope(model, readLast)))
  return { asOf: Math.ceil(Math.min(timeMillis, Math.max(0, ...last.flat().map(({ endedAt }) => endedAt)))) }
})

/** Returns whether an `asOf` may leave some of the jobs that are in a state now, so that their number is only an upper bound. */
export const mayLeaveSome = (models: ReadonlyArray<JobTypeModel>, state: State | undefined, asOf: number | undefined) =>
  asOf === undefined ? Effect.succeed(false) : Effect.map(pinJobs(models, state), (latest) => asOf < latest.asOf)
