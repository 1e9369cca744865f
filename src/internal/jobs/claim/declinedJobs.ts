/**
 * Remembers the due jobs that only another version of the application can run, so that the claims of this process
 * _leave_ them in the queue for a while. Either their data cannot be decoded here, or their handler has _declined_
 * them, as a workflow does whose code does not fit an execution's history.
 *
 * Postponing such a job is not enough. During a deploy, an old worker finds it and postpones it. When it is due again,
 * the old worker is again the first to find it, and so a new worker may never get it.
 *
 * Owner: the job type runtime, with one set of jobs per definition (`model`). All times are wall-clock times, like due
 * times.
 *
 * 1. A job is left for a limited time after it has become due. _Scans_, a worker's passes over the due jobs, skip it
 *    without reading its row.
 * 2. The number of such jobs is limited, because each scan reads their queue entries. A job that another worker has
 *    since claimed does not count towards the limit. Beyond the limit, undecodable jobs are postponed to random times,
 *    so that each has a chance to be left when it is due again.
 */
import { memoize } from "effect/Function"
import type * as Tuple from "../../../Tuple.ts"
import * as Bytes from "../../base/encoding/bytes.ts"
import { elementToMapKey, type JobTypeModel } from "../definition/model.ts"
import type { JobTypeRuntime } from "../maintenance/typeRuntime.ts"
import type { StoredJobRow } from "../storage/row.ts"
import { MAX_UNDECODABLE_DELAY_MILLIS, undecodableDelayMillis } from "../storage/stateMachine.ts"

/** Maximum number of jobs that are left at a time. */
const MAX_LEFT = 1_000

/** Time for which a job is left after its handler has declined it, and each time that it is due again. */
const HANDLER_LEAVE_MILLIS = 1_000

/** Limits on the number of jobs that handlers have declined, and on the time for which each is remembered. */
const MAX_DECLINED = 10_000
const DECLINED_RETENTION_MILLIS = 10 * 60_000

/** The time at which a handler last declined each job, in ascending order. */
const declinedByHandler = memoize((_model: JobTypeModel) => new Map<string, number>())

/** Records that a handler cannot run a job. Returns true the first time, when the handler should release the job. */
export const declineJob = (model: JobTypeModel, id: Tuple.Element, nowMillis: number): boolean => {
  const declined = declinedByHandler(model)
  for (const [key, millis] of declined) {
    if (Math.abs(nowMillis - millis) < DECLINED_RETENTION_MILLIS) break
    declined.delete(key)
  }
  // The entry is added again below, which keeps the map in the order of time.
  const wasDeclined = declined.delete(elementToMapKey(id))
  if (declined.size >= MAX_DECLINED) return false
  declined.set(elementToMapKey(id), nowMillis)
  return !wasDeclined
}

/**
 * Returns the time until which `runUntilIdle` waits for declined jobs, so that this process tries each a second time. If it
 * returned earlier, every new process would decline the job for the first time, and none would give it up.
 */
export const awaitsDeclinedUntil = (model: JobTypeModel): number =>
  Math.max(...declinedByHandler(model).values()) + 3 * HANDLER_LEAVE_MILLIS

/** The time until which each job is left, by the key of its queue entry. */
const leftJobs = memoize((_runtime: JobTypeRuntime) => memoize((_model: JobTypeModel) => new Map<string, number>()))

/** One scan's view of the jobs that are left. */
export class DeclinedJobs {
  readonly #model: JobTypeModel
  readonly #nowMillis: number
  readonly #left: Map<string, number>
  /** The keys in `#left` that this scan has found in the queue. */
  readonly #found = new Set<string>()

  constructor(runtime: JobTypeRuntime, model: JobTypeModel, nowMillis: number) {
    this.#model = model
    this.#nowMillis = nowMillis
    this.#left = leftJobs(runtime)(model)
    for (const [key, millis] of this.#left) if (this.#hasElapsed(millis)) this.#left.delete(key)
  }

  get size(): number {
    return this.#left.size
  }

  get isFull(): boolean {
    return this.#found.size >= MAX_LEFT
  }

  /** The earliest time at which a job is no longer left. */
  get nextMillis(): number {
    return Math.min(...this.#left.values())
  }

  /** Returns whether the job of a queue entry is left, and records that the entry still exists. */
  skips(pendingKey: Uint8Array): boolean {
    if (this.#left.size === 0) return false
    const key = Bytes.toLatin1(pendingKey)
    if (this.#left.has(key)) this.#found.add(key)
    return this.#found.has(key)
  }

  /** Leaves a job with undecodable data for its current postponement delay. Returns false if that time is over. */
  leaveUndecodable(pendingKey: Uint8Array, { scheduledAt, undecodableSince }: StoredJobRow): boolean {
    return undecodableSince !== undefined &&
      this.#leave(pendingKey, scheduledAt + undecodableDelayMillis(this.#model, scheduledAt - undecodableSince))
  }

  /** Leaves a job if its handler has declined it. Returns false if the job may be claimed. */
  leaveDeclined(pendingKey: Uint8Array, id: Tuple.Element, { scheduledAt }: StoredJobRow): boolean {
    const declined = declinedByHandler(this.#model)
    const millis = declined.size === 0 ? undefined : declined.get(elementToMapKey(id))
    return millis !== undefined && this.#leave(pendingKey, Math.max(millis, scheduledAt) + HANDLER_LEAVE_MILLIS)
  }

  /** A time that a change of the clock has moved too far into the future counts as elapsed. */
  #hasElapsed(millis: number): boolean {
    return millis <= this.#nowMillis || millis > this.#nowMillis + MAX_UNDECODABLE_DELAY_MILLIS
  }

  #leave(pendingKey: Uint8Array, untilMillis: number): boolean {
    if (this.#hasElapsed(untilMillis) || this.isFull) return false
    if (this.#left.size >= MAX_LEFT) {
      for (const key of this.#left.keys()) if (!this.#found.has(key)) this.#left.delete(key)
    }
    this.#left.set(Bytes.toLatin1(pendingKey), untilMillis)
    return this.skips(pendingKey)
  }
}
