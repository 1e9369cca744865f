/**
 * Poison-job isolation. When a job crashes its process, the leases of all jobs in that process expire, so the culprit
 * cannot be identified. A suspected job therefore runs alone in its process, where another crash can be attributed to
 * it.
 *
 * Owner: one isolator per tenant layer, shared by the workers of all job types.
 *
 * 1. A job is a suspect if its last two leases expired, or if its last lease expired and its next attempt is the final
 *    one. A single expiry is more often caused by a deployment than by a poison job, so it does not justify serializing
 *    jobs.
 * 2. One worker at a time requests isolation for a suspect. The workers of the tenant layer then drain: none claims a
 *    job until all have completed their current jobs. The suspect is then claimed, and normal claiming resumes when it
 *    ends.
 * 3. Every wait is bounded, because handlers can be slow or can wait for a job that the isolation blocks. The drain
 *    times out after one lease timeout. Workers then run normally for a cooldown, and the next drain may take twice as
 *    long. A suspect runs alone for at most `ISOLATION_LEASE_TIMEOUTS` lease timeouts. After that, other jobs may run
 *    beside it, but other suspects may not. A crash can then expire the leases of those jobs, but each of them becomes
 *    a suspect before its final attempt (invariant 1). The crash can therefore use up a final attempt only if the job
 *    is limited to one attempt.
 */
import * as Effect from "effect/Effect"
import { memoize } from "effect/Function"
import type * as Tuple from "../../../Tuple.ts"
import { type JobTypeModel, retryDelay } from "../definition/model.ts"
import type { JobTypeRuntime } from "../maintenance/typeRuntime.ts"
import type { StoredJobRow } from "../storage/row.ts"

/** Number of consecutive lease expiries that make a job a suspect, regardless of its remaining attempts. */
const SUSPECT_EXPIRED_LEASES = 2

/** Length of the cooldown after a drain times out, as a multiple of the drain timeout. */
const COOLDOWN_FACTOR = 4

/** Maximum time for which a suspect runs alone, as a multiple of its type's lease timeout (invariant 3). */
const ISOLATION_LEASE_TIMEOUTS = 4

/** A pending job that must run in isolation. */
export interface PoisonSuspect {
  readonly pendingKey: Uint8Array
  readonly id: Tuple.Element
}

/** Returns whether a pending job must run in isolation (invariant 1). */
export const isSuspect = (model: JobTypeModel, row: StoredJobRow, nowMillis: number): Effect.Effect<boolean> =>
  row.expiredLeases === 0 || row.expiredLeases >= SUSPECT_EXPIRED_LEASES
    ? Effect.succeed(row.expiredLeases > 0)
    : Effect.map(
      retryDelay(model, row.attempts + 1, nowMillis, new Error("the lease expired")),
      (delay) => delay === undefined
    )

/** The interface through which the isolator coordinates a worker. */
export interface IsolationMember {
  /** Number of jobs that the worker has leased. */
  readonly leaseCount: number
  /** Makes the worker check again whether it may claim jobs. */
  readonly wake: () => void
}

/** The jobs that a worker may claim now. */
export type ClaimPermit =
  | { readonly _tag: "Any" }
  | { readonly _tag: "SuspectOnly"; readonly suspect: PoisonSuspect }
  | { readonly _tag: "Blocked"; readonly untilMillis: number }

const ANY: ClaimPermit = { _tag: "Any" }

interface Isolation {
  readonly worker: IsolationMember
  /** The suspect to claim once the workers have drained. The field is absent after the suspect has been claimed. */
  readonly suspect?: PoisonSuspect
  readonly untilMillis: number
}

export class PoisonIsolator {
  readonly #workers = new Set<IsolationMember>()
  #isolation: Isolation | undefined
  #drainTimeoutMillis = 0
  #cooldownUntilMillis = -Infinity
  /** Whether a worker has found a suspect during the cooldown. */
  #isSuspectWaiting = false

  add(worker: IsolationMember): void {
    this.#workers.add(worker)
  }

  delete(worker: IsolationMember): void {
    this.#workers.delete(worker)
    if (this.#isolation?.worker === worker) this.#endIsolation()
    else this.#isolation?.worker.wake()
  }

  /**
   * Starts draining the workers for a suspect, unless an isolation or a cooldown is in progress. In a cooldown, returns
   * the time at which it ends. The worker then waits until that time, or until no worker has a job.
   */
  requestIsolation(
    worker: IsolationMember,
    suspect: PoisonSuspect,
    nowMillis: number,
    leaseTimeoutMillis: number
  ): number | undefined {
    if (this.#isolation !== undefined) return undefined
    this.#isSuspectWaiting = nowMillis < this.#cooldownUntilMillis
    if (this.#isSuspectWaiting) return this.#cooldownUntilMillis
    this.#drainTimeoutMillis = Math.max(leaseTimeoutMillis, this.#drainTimeoutMillis)
    this.#isolation = { worker, suspect, untilMillis: nowMillis + this.#drainTimeoutMillis }
    return undefined
  }

  /** Returns the permit for a worker whose next transaction completes `completing` of its jobs. */
  permit(worker: IsolationMember, completing: number, nowMillis: number): ClaimPermit {
    const isolation = this.#isolation
    if (isolation === undefined) return ANY
    if (isolation.suspect === undefined) {
      const isRunning = isolation.worker.leaseCount > (isolation.worker === worker ? completing : 0)
      if (isRunning && nowMillis < isolation.untilMillis) return { _tag: "Blocked", untilMillis: isolation.untilMillis }
      this.#endIsolation()
      return ANY
    }
    if (nowMillis >= isolation.untilMillis) {
      this.#cooldownUntilMillis = nowMillis + COOLDOWN_FACTOR * this.#drainTimeoutMillis
      this.#drainTimeoutMillis *= 2
      this.#endIsolation()
      return ANY
    }
    return isolation.worker === worker && !this.isBusy(completing)
      ? { _tag: "SuspectOnly", suspect: isolation.suspect }
      : { _tag: "Blocked", untilMillis: isolation.untilMillis }
  }

  /** Returns whether any worker has a leased job, apart from `completing` jobs that are about to be completed. */
  isBusy(completing: number): boolean {
    let leaseCount = -completing
    for (const worker of this.#workers) leaseCount += worker.leaseCount
    return leaseCount > 0
  }

  /** Starts the period in which the claimed suspect runs alone. */
  onSuspectClaimed(worker: IsolationMember, nowMillis: number, leaseTimeoutMillis: number): void {
    this.#drainTimeoutMillis = 0
    this.#isolation = { worker, untilMillis: nowMillis + ISOLATION_LEASE_TIMEOUTS * leaseTimeoutMillis }
  }

  /** Ends the isolation because the suspect can no longer be claimed. */
  onSuspectGone(): void {
    this.#endIsolation()
  }

  /** Advances the isolation after a worker has removed one of its jobs. */
  onJobRemoved(worker: IsolationMember): void {
    const isolation = this.#isolation
    if (isolation === undefined) {
      if (this.#isSuspectWaiting && !this.isBusy(0)) this.#endIsolation()
    } else if (isolation.suspect !== undefined) isolation.worker.wake()
    else if (isolation.worker === worker && worker.leaseCount === 0) this.#endIsolation()
  }

  #endIsolation(): void {
    this.#isolation = undefined
    this.#isSuspectWaiting = false
    for (const worker of this.#workers) worker.wake()
  }
}

/** Returns the tenant layer's isolator, creating it on first use. */
export const getPoisonIsolator = memoize((_tenant: JobTypeRuntime["tenant"]) => new PoisonIsolator())
