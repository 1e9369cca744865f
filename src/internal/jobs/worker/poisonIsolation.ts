/**
 * Jobs that run alone. A job that kills its process takes along what runs beside it there, and all of them look alike:
 * their holder went silent. So a job that is suspected of that runs alone in its process, and shows what it is.
 *
 * Owner: one a tenant's layer, for the workers of all its types.
 *
 * 1. A job is a suspect when the runs before ended in silence, and either that happened twice in a row, or the next run
 *    is its last one: one silence is more often a deployment than a poison, and need not make jobs wait for each other.
 * 2. One worker at a time waits for its suspect. Meanwhile no worker here takes anything; when all have ended what they
 *    hold, the suspect is taken, and others when it has ended.
 * 3. Nobody waits for ever: handlers can take long, or wait for a job that is not taken because of that. The wait ends
 *    after a timeout of the type, workers go on for some of these, and the next wait is twice as long. A suspect is
 *    alone for some timeouts; after that other jobs run beside it, and no suspects: none dies of it that has a second attempt.
 */
import * as Effect from "effect/Effect"
import type * as Tuple from "../../../Tuple.ts"
import { type JobTypeModel, retryDelay } from "../definition/model.ts"
import type { JobTypeRuntime } from "../maintenance/typeRuntime.ts"
import type { StoredJobRow } from "../storage/row.ts"

/** After so many silent ends in a row a job is a suspect, whatever attempts it has left. */
const SUSPECT_EXPIRED_LEASES = 2

/** After a wait in vain workers go on for so many times as long. */
const COOLDOWN_FACTOR = 4

/** For so many timeouts of its type a suspect has the process to itself (3). */
const ISOLATION_LEASE_TIMEOUTS = 4

/** A pending job that should run alone. */
export interface PoisonSuspect {
  readonly pendingKey: Uint8Array
  readonly id: Tuple.Element
}

/** Whether a pending job should run alone (1). */
export const isSuspect = (model: JobTypeModel, row: StoredJobRow, nowMillis: number): Effect.Effect<boolean> =>
  row.expiredLeases === 0 || row.expiredLeases >= SUSPECT_EXPIRED_LEASES
    ? Effect.succeed(row.expiredLeases > 0)
    : Effect.map(
      retryDelay(model, row.attempts + 1, nowMillis, new Error("the holder gave no sign of life")),
      (delay) => delay === undefined
    )

/** A worker, as others of its process see it. */
export interface IsolationMember {
  /** So many jobs it holds. */
  readonly leaseCount: number
  /** It looks again whether it may take something. */
  readonly wake: () => void
}

/** What a worker may take now. */
export type ClaimPermit =
  | { readonly _tag: "Any" }
  | { readonly _tag: "SuspectOnly"; readonly suspect: PoisonSuspect }
  | { readonly _tag: "Blocked"; readonly untilMillis: number }

const ANY: ClaimPermit = { _tag: "Any" }

interface Isolation {
  readonly worker: IsolationMember
  /** What is waited for; once it runs there is nothing, until its taker holds no job any more. */
  readonly suspect?: PoisonSuspect
  readonly untilMillis: number
}

export class PoisonIsolator {
  readonly #workers = new Set<IsolationMember>()
  #isolation: Isolation | undefined
  #drainTimeoutMillis = 0
  #cooldownUntilMillis = -Infinity

  add(worker: IsolationMember): void {
    this.#workers.add(worker)
  }

  delete(worker: IsolationMember): void {
    this.#workers.delete(worker)
    if (this.#isolation?.worker === worker) this.#endIsolation()
    else this.#isolation?.worker.wake()
  }

  /** A worker has met a suspect beside other jobs. */
  requestIsolation(worker: IsolationMember, suspect: PoisonSuspect, nowMillis: number, leaseTimeoutMillis: number): void {
    if (this.#isolation !== undefined || nowMillis < this.#cooldownUntilMillis) return
    this.#drainTimeoutMillis = Math.max(leaseTimeoutMillis, this.#drainTimeoutMillis)
    this.#isolation = { worker, suspect, untilMillis: nowMillis + this.#drainTimeoutMillis }
  }

  /** What a worker may take; `ending` of its jobs end with what it is about to do. */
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

  /** Whether any worker here holds a job, but for so many that are about to end. */
  isBusy(completing: number): boolean {
    let leaseCount = -completing
    for (const worker of this.#workers) leaseCount += worker.leaseCount
    return leaseCount > 0
  }

  /** A worker has taken a suspect. */
  onSuspectClaimed(worker: IsolationMember, nowMillis: number, leaseTimeoutMillis: number): void {
    this.#drainTimeoutMillis = 0
    this.#isolation = { worker, untilMillis: nowMillis + ISOLATION_LEASE_TIMEOUTS * leaseTimeoutMillis }
  }

  /** The suspect that was waited for is not there any more. */
  onSuspectGone(): void {
    this.#endIsolation()
  }

  /** A worker holds less than before. */
  onJobRemoved(worker: IsolationMember): void {
    const isolation = this.#isolation
    if (isolation === undefined) return
    if (isolation.suspect !== undefined) isolation.worker.wake()
    else if (isolation.worker === worker && worker.leaseCount === 0) this.#endIsolation()
  }

  #endIsolation(): void {
    this.#isolation = undefined
    for (const worker of this.#workers) worker.wake()
  }
}

const isolators = new WeakMap<JobTypeRuntime["tenant"], PoisonIsolator>()

/** The one of a tenant's layer. */
export const getPoisonIsolator = ({ tenant }: JobTypeRuntime): PoisonIsolator => {
  let isolator = isolators.get(tenant)
  if (isolator === undefined) isolators.set(tenant, isolator = new PoisonIsolator())
  return isolator
}
