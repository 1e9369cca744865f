/**
 * The `Job` value that a lease owner receives. It carries the fencing token, which identifies one attempt of one job
 * and cannot be forged by another caller.
 */
import type * as DateTime from "effect/DateTime"
import type * as Tuple from "../../../Tuple.ts"
import { sharedValue } from "../../base/platform/acrossCopies.ts"
import { isBytes } from "../../base/platform/realms.ts"
import type { Attempt } from "../../store/transaction/attempt/attempt.ts"
import { toDateTime } from "../definition/model.ts"
import type { StoredJobRow } from "./row.ts"

const TypeId = "~effect-dgen/Jobs/Job"

const EarlierEnds = Symbol.for("effect-dgen/jobs/earlierEnds")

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
  /**
   * A key for another system, such as a payment provider, so that a repeated request takes effect once. It has 32
   * hexadecimal digits.
   *
   * - It stays the same on every attempt, after a dead job is requeued, and after a restore.
   * - It differs for every other job, even one with the same id, and for each run that a resubmit adds.
   */
  readonly idempotencyKey: string
  readonly data: A
  /** The attempt number, starting at 1. */
  readonly attempt: number
  readonly priority: number
  readonly concurrencyKey: Tuple.Element | undefined
  /** The time at which the job became due. */
  readonly scheduledAt: DateTime.Utc
  /** Whether another run of the job had been requested at the time this `Job` value was created. */
  readonly isResubmitted: boolean
  /**
   * Whether this run had been cancelled at the time this `Job` value was created. A caller of `accept` has no signal, so it
   * checks this in the result of `update`, and then stops with `release`.
   */
  readonly isCancelled: boolean
}

interface ClaimedJob<A> extends Job<A> {
  readonly [EarlierEnds]: number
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
  idempotencyKey: row.identity,
  data,
  attempt: row.attempts,
  priority: row.priority,
  concurrencyKey: row.concurrencyKey,
  scheduledAt: toDateTime(row.scheduledAt),
  isResubmitted: row.resubmit !== undefined,
  isCancelled: row.cancel !== undefined,
  // Keep these last: V8 defines the properties that follow a computed key one by one, which is slower.
  [TypeId]: token,
  [EarlierEnds]: row.earlierEnds
} as ClaimedJob<A>)

/** Returns the number of times that a claimed job has died and was requeued. */
export const getEarlierEnds = (job: Job<unknown>): number => (job as ClaimedJob<unknown>)[EarlierEnds]

/**
 * Fencing tokens of the job attempts that were completed in this process. Their leases ended normally and must not be
 * treated as lost.
 */
const locallyCompleted = sharedValue("locallyCompletedJobs", () => new WeakSet<Uint8Array>())

/**
 * Records that this transaction completes the job attempt identified by `token`. The record is added as soon as the
 * commit is visible, before it is durable (`onPreCommitted`). A heartbeat in between would otherwise find the lease
 * gone, and interrupt the handler. The record is removed if the commit then fails.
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
