/**
 * The `Job` value that a lease owner receives. It carries the fencing token, which identifies one attempt of one job
 * and cannot be forged by another caller.
 */
import type * as DateTime from "effect/DateTime"
import type * as Tuple from "../../../Tuple.ts"
import { sharedValue } from "../../base/runtime/acrossCopies.ts"
import { isBytes } from "../../base/runtime/realms.ts"
import type { Attempt } from "../../store/transaction/attempt.ts"
import { toDateTime } from "../definition/model.ts"
import type { StoredJobRow } from "./row.ts"

const TypeId = "~effect-dgen/Jobs/Job"

/**
 * A claimed job, as returned by `accept` or passed to a worker's handler. The value is immutable: `update` returns a
 * new `Job` with the new data.
 *
 * @since 0.1.0
 * @category models
 */
export interface Job<out A> {
  readonly [TypeId]: Uint8Array
  readonly type: Tuple.Element
  readonly id: Tuple.Element
  readonly data: A
  /** The attempt number, starting at 1. */
  readonly attempt: number
  readonly priority: number
  /** The time at which the job became due. */
  readonly scheduledAt: DateTime.Utc
  /** Whether another run of the job had been requested at the time this `Job` value was created. */
  readonly isResubmitted: boolean
}

export const makeJob = <A>(
  type: Tuple.Element,
  id: Tuple.Element,
  token: Uint8Array,
  row: StoredJobRow,
  data: A
): Job<A> => ({
  type,
  id,
  data,
  attempt: row.attempts,
  priority: row.priority,
  scheduledAt: toDateTime(row.scheduledAt),
  isResubmitted: row.resubmit !== undefined,
  // Keep this last: V8 defines the properties that follow a computed key one by one, which is slower.
  [TypeId]: token
})

/**
 * Fencing tokens of the job attempts that were completed in this process. Their leases ended normally and must not be
 * treated as lost.
 */
const locallyCompleted = sharedValue("locallyCompletedJobs", () => new WeakSet<Uint8Array>())

/**
 * Records that this transaction completes the job attempt identified by `token`. The record is added as soon as the
 * transaction is pre-committed, and is removed if the commit then fails.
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

/**
 * Returns whether the lease owner has completed the job attempt. `token` is compared by identity, so it must be the
 * object that the `Job` carries.
 */
export const wasCompletedLocally = (token: Uint8Array): boolean => locallyCompleted.has(token)

/** Returns a job's fencing token, or `undefined` if the value is not a `Job`. */
export const getFencingToken = (job: unknown): Uint8Array | undefined => {
  const token = typeof job === "object" && job !== null ? (job as Partial<Job<unknown>>)[TypeId] : undefined
  return isBytes(token) ? token : undefined
}
