/**
 * Makes the workers of this process skip, for a while, the due jobs that only another version of the application can
 * run. Either the job's data cannot be decoded here, or its handler has _declined_ it, as a workflow does whose code
 * does not fit an execution's history. A skipped job stays due, so that a worker of the other version can claim it.
 *
 * Postponing such a job is not enough. During a deploy, an old worker finds it and postpones it. When it is due again,
 * the old worker is again the first to find it, and so a new worker may never get it.
 *
 * Owner: the job type runtime, with one set of jobs per definition (`model`). All times are wall-clock times, like due
 * times.
 *
 * 1. A job is skipped for a limited time after it has become due. A _scan_, a worker's pass over the due jobs, does not
 *    even read its row.
 * 2. The number of such jobs is limited, because each scan reads their queue entries. A job that another worker has
 *    since claimed does not count towards the limit. Beyond the limit, undecodable jobs are postponed to random times,
 *    so that each has a chance to be skipped when it is due again.
 */
import { memoize } from "effect/Function"
import type * as Tuple from "../../../Tuple.ts"
import * as Bytes from "../../base/encoding/bytes.ts"
import { elementToMapKey, type JobTypeModel } from "../definition/model.ts"
import type { JobTypeRuntime } from "../maintenance/typeRuntime.ts"
import type { StoredJobRow } from "../storage/row.ts"
import { MAX_UNDECODABLE_DELAY_MILLIS, undecodableDelayMillis } from "../storage/stateMachine.ts"

/** Maximum number of jobs that are skipped at a time. */
const MAX_SKIPPED = 1_000

/** Time for which a job is skipped after its handler has declined it, and each time that it is due again. */
const DECLINED_SKIP_MILLIS = 1_000

/** Limits on the number of jobs that handlers have declined, and on the time for which each is remembered. */
const MAX_DECLINED = 10_000
const DECLINED_RETENTION_MILLIS = 10 * 60_000

/** The time at which a handler last declined each job, in ascending order. */
const declinedByHandler = memoize((_model: JobTypeModel) => new Map<string, number>())

/**
 * Records that a handler cannot run a job. Returns `true` the first time: the handler should then return the job to the
 * queue for another version. After `false`, the job has had that chance, or there are too many to remember.
 */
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
 * Returns the time until which `runUntilIdle` waits, so that this process tries each declined job a second time.
 * Otherwise each short-lived process would only return the job to the queue, and none would ever report it.
 */
export const awaitsDeclinedUntil = (model: JobTypeModel): number =>
  Math.max(...declinedByHandler(model).values()) + 3 * DECLINED_SKIP_MILLIS

/** The time until which each job is skipped, by the key of its queue entry. */
const skippedJobs = memoize((_runtime: JobTypeRuntime) => memoize((_model: JobTypeModel) => new Map<string, number>()))

/** Decides which due jobs one scan skips, both the declined and the undecodable ones. */
export class DeclinedJobs {
  readonly #model: JobTypeModel
  readonly #nowMillis: number
  readonly #skippedUntil: Map<string, number>
  /** The skipped jobs that this scan has found in the queue. Only these count towards `MAX_SKIPPED` (invariant 2). */
  readonly #stillQueued = new Set<string>()

  constructor(runtime: JobTypeRuntime, model: JobTypeModel, nowMillis: number) {
    this.#model = model
    this.#nowMillis = nowMillis
    this.#skippedUntil = skippedJobs(runtime)(model)
    for (const [key, millis] of this.#skippedUntil) if (this.#hasElapsed(millis)) this.#skippedUntil.delete(key)
  }

  get size(): number {
    return this.#skippedUntil.size
  }

  get isFull(): boolean {
    return this.#stillQueued.size >= MAX_SKIPPED
  }

  /** The earliest time at which a job is no longer skipped. */
  get nextMillis(): number {
    return Math.min(...this.#skippedUntil.values())
  }

  /** Returns whether the job of a queue entry is skipped, and records that the entry still exists. */
  skips(pendingKey: Uint8Array): boolean {
    if (this.#skippedUntil.size === 0) return false
    const key = Bytes.toLatin1(pendingKey)
    if (this.#skippedUntil.has(key)) this.#stillQueued.add(key)
    return this.#stillQueued.has(key)
  }

  /** Skips an undecodable job for as long as it would next be postponed. Returns whether it is skipped. */
  skipIfUndecodable(pendingKey: Uint8Array, { scheduledAt, undecodableSince }: StoredJobRow): boolean {
    return undecodableSince !== undefined &&
      this.#startSkipping(pendingKey, scheduledAt + undecodableDelayMillis(this.#model, scheduledAt - undecodableSince))
  }

  /** Skips a job if its handler has declined it. Returns false if the job may be claimed. */
  skipIfDeclined(pendingKey: Uint8Array, id: Tuple.Element, { scheduledAt }: StoredJobRow): boolean {
    const declined = declinedByHandler(this.#model)
    const millis = declined.size === 0 ? undefined : declined.get(elementToMapKey(id))
    return millis !== undefined && this.#startSkipping(pendingKey, Math.max(millis, scheduledAt) + DECLINED_SKIP_MILLIS)
  }

  /** A time that a change of the clock has moved too far into the future counts as elapsed. */
  #hasElapsed(millis: number): boolean {
    return millis <= this.#nowMillis || millis > this.#nowMillis + MAX_UNDECODABLE_DELAY_MILLIS
  }

  #startSkipping(pendingKey: Uint8Array, untilMillis: number): boolean {
    if (this.#hasElapsed(untilMillis) || this.isFull) return false
    if (this.#skippedUntil.size >= MAX_SKIPPED) {
      // Makes room by forgetting the jobs that this scan has not found, which other workers have probably claimed.
      for (const key of this.#skippedUntil.keys()) if (!this.#stillQueued.has(key)) this.#skippedUntil.delete(key)
    }
    this.#skippedUntil.set(Bytes.toLatin1(pendingKey), untilMillis)
    return this.skips(pendingKey)
  }
}
