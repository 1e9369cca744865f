/**
 * A job as its holder has it. The lock inside is the fencing token: it names one run of one job, and no other caller
 * can make it up.
 */
import type * as DateTime from "effect/DateTime"
import type * as Tuple from "../../../Tuple.ts"
import type { Attempt } from "../../transaction/attempt.ts"
import { toDateTime } from "../definition/model.ts"
import type { StoredJobRow } from "./row.ts"

const TypeId = "~effect-dgen/Jobs/Job"

/**
 * A job that its caller holds: what `accept` gives, and a worker's handler gets. It is a value; `update` gives a new
 * one with the new data.
 *
 * @since 0.1.0
 * @category models
 */
export interface Job<out A> {
  readonly [TypeId]: Uint8Array
  readonly type: Tuple.Element
  readonly id: Tuple.Element
  readonly data: A
  /** Which attempt this is: 1 for the first. */
  readonly attempt: number
  readonly priority: number
  /** When the job was due. */
  readonly scheduledAt: DateTime.Utc
  /** Whether another run was asked for when this value was made. */
  readonly isResubmitted: boolean
}

export const makeJob = <A>(type: Tuple.Element, id: Tuple.Element, token: Uint8Array, row: StoredJobRow, data: A): Job<A> => ({
  type,
  id,
  data,
  attempt: row.attempts,
  priority: row.priority,
  scheduledAt: toDateTime(row.scheduledAt),
  isResubmitted: row.resubmit !== undefined,
  // last: what stands behind a computed key is defined one by one
  [TypeId]: token
})

/** Tokens of runs that a holder of this process has settled itself: their jobs are gone from it, but not lost. */
const locallyCompleted = new WeakSet<Uint8Array>()

/**
 * Notes that a try settles the run of its holder: from when that can be seen, and no longer if its commit is dropped after
 * that.
 */
export const trackLocalCompletion = (tx: Attempt, token: Uint8Array): void => {
  let isInDoubt = false
  tx.onPreCommitted.push(() => {
    isInDoubt = true
    locallyCompleted.add(token)
  })
  tx.onCommit.push(() => {
    isInDoubt = false
    locallyCompleted.add(token)
  })
  tx.onEnd.push(() => {
    if (isInDoubt) locallyCompleted.delete(token)
  })
}

/** Whether the holder has settled the run of this token, which must be the object that the job carries. */
export const wasCompletedLocally = (token: Uint8Array): boolean => locallyCompleted.has(token)

/** The fencing token of a job, `undefined` for a value that is no job. */
export const getFencingToken = (job: unknown): Uint8Array | undefined => {
  const token = typeof job === "object" && job !== null ? (job as Partial<Job<unknown>>)[TypeId] : undefined
  return token instanceof Uint8Array ? token : undefined
}
