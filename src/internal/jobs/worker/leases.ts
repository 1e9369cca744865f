/**
 * The leases of the jobs that a worker holds: renewed while the store answers, lost once they are too old.
 *
 * Owner: one a worker. Its loops live in the layer's scope; the worker adds and removes jobs, and is told which are lost.
 *
 * 1. A lease is as old as the job's last sign of life: the beginning of the transaction that took it, or of the beat's
 *    transaction that renewed it, by the time that passes. Once that is older than the timeout the lease is lost,
 *    whatever the store would say; leases of other jobs are not.
 * 2. One beat renews all leases, a third of the timeout after the oldest sign of life, so that a slow store does not
 *    spread them. Jobs that have ended are renewed too until their settling is committed: their run was not in vain
 *    because the store is slow. Nothing else happens to them here: there is no handler that could be interrupted.
 *    One that was renewed under a longer timeout than this worker hears of is renewed at once, and has the shorter one
 *    from then on.
 * 3. What waits for a lease to grow old is woken when a job comes that is older than all others, as one is that was
 *    taken by a slow commit, and when the timeout gets shorter.
 */
import type * as Cause from "effect/Cause"
import * as Effect from "effect/Effect"
import * as Exit from "effect/Exit"
import type * as Fiber from "effect/Fiber"
import * as Latch from "effect/Latch"
import type { BackendError } from "../../../BackendError.ts"
import * as Tuple from "../../../Tuple.ts"
import { monotonicTimeMillis } from "../../runtime/clock.ts"
import { logWarning } from "../../telemetry/logging.ts"
import type { TraceContext } from "../../telemetry/traceContext.ts"
import { transact } from "../../transaction/retryLoop.ts"
import { CurrentAttempt } from "../../transaction/service.ts"
import { render } from "../definition/errors.ts"
import type { JobScope, JobTypeModel } from "../definition/model.ts"
import type { JobTypeRuntime } from "../maintenance/typeRuntime.ts"
import { MAX_BATCH_BYTES, MAX_BATCH_JOBS } from "../storage/batchLimits.ts"
import { loadLeased, prefetchRows } from "../storage/indexes.ts"
import { type Job, wasCompletedLocally } from "../storage/job.ts"
import type { StoredJobRow } from "../storage/row.ts"
import * as Settings from "../storage/settings.ts"
import { renew } from "../storage/stateMachine.ts"

/** Two beats can be lost, or one be late by twice this, before a lease is. */
const HEARTBEATS_PER_TIMEOUT = 3

/** After a failed turn or beat the next one waits for so long, at the most. */
const MAX_RETRY_DELAY_MILLIS = 250

/** So many times a transaction that renews or settles a job writes its id, in keys and in conflict ranges. */
const ID_WRITES_PER_JOB = 16

/** A job of a worker. */
export interface LeasedJob {
  readonly job: Job<any>
  readonly token: Uint8Array
  /** The span that the job was added in. */
  readonly trace: TraceContext | undefined
  /** When it came here, by the time that passes. */
  readonly claimedAtMillis: number
  /** When its handler began, by the same time; 0 before that. */
  startedAtMillis: number
  /** When its last sign of life began, by the time that passes (1). */
  heartbeatAtMillis: number
  /** What settling it writes of its stored data, as far as it is known: whoever resubmits it can give it more. */
  rewriteBytes: number
  /** Made when the handler asks for its signal, or is interrupted: most never do. */
  interruptController: AbortController | undefined
  /** Made when the handler asks for the signal of a stop. */
  stopController: AbortController | undefined
  /** Missing while the job waits for a free handler, and when that has ended. */
  fiber: Fiber.Fiber<unknown, unknown> | undefined
  /** Why the worker interrupted the handler, if it did. */
  interruptReason: "lost" | "shutdown" | undefined
  /** The handler has ended, or is given up on. */
  isDone: boolean
}

/** Whose leases they are. */
export interface LeaseCallbacks {
  /** Interrupts the handler of a job; one that has ended is never lost. */
  readonly onLost: (leased: LeasedJob) => void
  /** The leases are about to be renewed. */
  readonly onHeartbeat: () => void
}

/** What is done to a job that is still held. */
type Renewal = (jobScope: JobScope, leased: LeasedJob, row: StoredJobRow) => Effect.Effect<unknown>

/** What a loop waits for: its time, or a lease that is older than those it knew of (3). */
interface LeaseTimer {
  readonly latch: Latch.Latch
  oldestMillis: number
}

/** Short data lies in the row, which is written again; of long data only that of the next run is. */
export const estimateRewriteBytes = ({ body }: StoredJobRow): number => body.bytes?.length ?? Math.max(0, body.nextBytes)

export const estimateIdBytes = ({ job }: LeasedJob): number => ID_WRITES_PER_JOB * Tuple.pack([job.id]).length

/** What one transaction renews or checks. */
const splitIntoBatches = (jobs: ReadonlyArray<LeasedJob>): ReadonlyArray<ReadonlyArray<LeasedJob>> => {
  const batches: Array<Array<LeasedJob>> = []
  let bytes = 0
  for (const leased of jobs) {
    const batch = batches.at(-1)
    bytes += estimateIdBytes(leased)
    if (batch !== undefined && batch.length < MAX_BATCH_JOBS && bytes <= MAX_BATCH_BYTES) batch.push(leased)
    else {
      batches.push([leased])
      bytes = estimateIdBytes(leased)
    }
  }
  return batches
}

/** A handler that has settled its job itself has no lease to lose. */
const canBeLost = ({ isDone, token }: LeasedJob): boolean => !isDone && !wasCompletedLocally(token)

export class LeaseManager {
  readonly #runtime: JobTypeRuntime
  readonly #model: JobTypeModel
  readonly #callbacks: LeaseCallbacks
  #jobs = new Set<LeasedJob>()
  #timeoutMillis: number
  /** When a shorter timeout was heard of, and how long it was before. */
  #shortenedAtMillis = -Infinity
  #previousTimeoutMillis = 0
  readonly #heartbeatTimer: LeaseTimer = { latch: Latch.makeUnsafe(false), oldestMillis: Infinity }
  readonly #expiryTimer: LeaseTimer = { latch: Latch.makeUnsafe(false), oldestMillis: Infinity }
  /** Open while jobs are held. */
  readonly #busy = Latch.makeUnsafe(false)
  /** Open while none is. */
  readonly #idle = Latch.makeUnsafe(true)

  constructor(runtime: JobTypeRuntime, model: JobTypeModel, callbacks: LeaseCallbacks) {
    this.#runtime = runtime
    this.#model = model
    this.#callbacks = callbacks
    this.#timeoutMillis = model.leaseTimeoutMillis
  }

  get size(): number {
    return this.#jobs.size
  }

  /** All jobs that are held now, those that have ended too: the list stays as it is. */
  get jobs(): ReadonlyArray<LeasedJob> {
    return Array.from(this.#jobs)
  }

  /** Ends when no job is held. */
  get awaitIdle(): Effect.Effect<void> {
    return this.#idle.await
  }

  add(leased: LeasedJob): void {
    this.#jobs.add(leased)
    this.#wakeTimers(leased.heartbeatAtMillis)
    this.#busy.openUnsafe()
    this.#idle.closeUnsafe()
  }

  delete(leased: LeasedJob): void {
    this.#jobs.delete(leased)
    if (this.#jobs.size > 0) return
    // the earlier tables of a set that lasts keep their jobs from the quick collections
    this.#jobs = new Set()
    this.#busy.closeUnsafe()
    this.#idle.openUnsafe()
  }

  /** How long a holder may be silent, as the store says. */
  setTimeout(millis: number, nowMillis: number): void {
    const isShorter = millis < this.#timeoutMillis
    if (isShorter && this.#jobs.size > 0) {
      this.#shortenedAtMillis = nowMillis
      this.#previousTimeoutMillis = this.#timeoutMillis
    }
    this.#timeoutMillis = millis
    if (isShorter) this.#wakeTimers(-Infinity)
  }

  logAndBackOff(operation: string, cause: Cause.Cause<unknown>): Effect.Effect<void> {
    return Effect.andThen(
      logWarning(`jobs of type ${render(this.#model.type)}: ${operation} failed, trying again`, cause),
      Effect.suspend(() => Effect.sleep(Math.min(MAX_RETRY_DELAY_MILLIS, this.#timeoutMillis / 6)))
    )
  }

  /** Renews the leases, for ever (2). */
  get heartbeatLoop(): Effect.Effect<never> {
    const step = Effect.flatMap(monotonicTimeMillis, (now) => {
      const oldest = this.#armTimer(this.#heartbeatTimer, () => true)
      const remaining = oldest + this.#timeoutMillis / HEARTBEATS_PER_TIMEOUT - now
      return remaining > 0 ? this.#wait(this.#heartbeatTimer, remaining) : this.#heartbeat
    })
    return Effect.forever(Effect.andThen(this.#busy.await, step))
  }

  /** Tells of leases that are too old, for ever (1), whatever becomes of a beat meanwhile. */
  get expiryLoop(): Effect.Effect<never> {
    const step = Effect.flatMap(monotonicTimeMillis, (now) => {
      for (const leased of this.jobs) {
        if (canBeLost(leased) && this.#expiresAt(leased.heartbeatAtMillis) <= now) this.#callbacks.onLost(leased)
      }
      const oldest = this.#armTimer(this.#expiryTimer, canBeLost)
      // one that counts as settled has a lease again when that commit is dropped
      return this.#wait(this.#expiryTimer, Math.min(this.#expiresAt(oldest) - now, this.#timeoutMillis / HEARTBEATS_PER_TIMEOUT))
    })
    return Effect.forever(Effect.andThen(this.#busy.await, step))
  }

  /** Looks for jobs that are taken away, for ever. */
  get revocationLoop(): Effect.Effect<never> {
    const check = Effect.suspend(() => {
      const observe = this.#runtime.revokedWatch.beginRead()
      const readWatchKey = transact(
        this.#runtime.tenant,
        Effect.flatMap(CurrentAttempt, (tx) => Effect.map(tx.get(this.#runtime.keys.revokedWatchKey, true), observe))
      )
      return Effect.tap(readWatchKey, () => this.#verifyLeases(this.jobs.filter(({ isDone }) => !isDone)))
    })
    const step = Effect.andThen(this.#busy.await, Effect.flatMap(check, (observed) => this.#runtime.revokedWatch.awaitChange(observed)))
    return Effect.forever(Effect.catchCause(step, (cause) => this.logAndBackOff("looking for revoked jobs", cause)))
  }

  // --- internal ---

  /** When a lease is lost whose last sign of life was at this time (1). */
  #expiresAt(heartbeatAtMillis: number): number {
    return heartbeatAtMillis >= this.#shortenedAtMillis
      ? heartbeatAtMillis + this.#timeoutMillis
      : Math.min(heartbeatAtMillis + this.#previousTimeoutMillis, this.#shortenedAtMillis + this.#timeoutMillis)
  }

  /** Wakes the loops that know of no sign of life as old as this (3). */
  #wakeTimers(heartbeatAtMillis: number): void {
    for (const timer of [this.#heartbeatTimer, this.#expiryTimer]) {
      if (heartbeatAtMillis < timer.oldestMillis) timer.latch.openUnsafe()
    }
  }

  /** The oldest sign of life of some, for a loop that will wait for what follows from it. */
  #armTimer(timer: LeaseTimer, predicate: (leased: LeasedJob) => boolean): number {
    timer.latch.closeUnsafe()
    timer.oldestMillis = Infinity
    for (const leased of this.#jobs) {
      if (predicate(leased)) timer.oldestMillis = Math.min(timer.oldestMillis, leased.heartbeatAtMillis)
    }
    return timer.oldestMillis
  }

  #wait(timer: LeaseTimer, millis: number): Effect.Effect<void> {
    return millis === Infinity ? timer.latch.await : Effect.raceFirst(Effect.sleep(millis), timer.latch.await)
  }

  /** Reads jobs, and runs `renewal` on each, some in a transaction; tells of those that are somebody else's. */
  #verifyLeases(jobs: ReadonlyArray<LeasedJob>, renewal?: Renewal): Effect.Effect<void, BackendError> {
    return Effect.gen(() => this.#verifyBatches(jobs, renewal))
  }

  *#verifyBatches(
    jobs: ReadonlyArray<LeasedJob>,
    renewal: Renewal | undefined
  ): Effect.fn.Return<void, BackendError> {
    for (const batch of splitIntoBatches(jobs)) {
      let txStartMillis = 0
      const body = Effect.flatMap(Effect.zip(CurrentAttempt, monotonicTimeMillis), ([tx, now]) => {
        txStartMillis = now
        const jobScope: JobScope = { model: this.#model, tx, keys: this.#runtime.keys }
        const verifyJobs = Effect.forEach(batch, (leased) =>
          Effect.matchEffect(loadLeased(jobScope, leased.job.id, leased.token), {
            onFailure: () => Effect.undefined,
            onSuccess: (row) =>
              renewal === undefined ? Effect.succeed(row) : Effect.as(renewal(jobScope, leased, row), row)
          }))
        const rows = prefetchRows(jobScope, () => batch.map((leased) => leased.job.id), true)
        return Effect.zip(Effect.andThen(rows, verifyJobs), Settings.read(jobScope), { concurrent: true })
      })
      const [rows, settings] = yield* transact(this.#runtime.tenant, body)
      this.setTimeout(settings.leaseTimeoutMillis, yield* monotonicTimeMillis)
      for (const [index, leased] of batch.entries()) {
        const row = rows[index]
        if (row !== undefined) leased.rewriteBytes = estimateRewriteBytes(row)
        else if (canBeLost(leased)) this.#callbacks.onLost(leased)
        // one that is not ours any more has no lease, and is looked at again with the others
        if (renewal !== undefined) leased.heartbeatAtMillis = txStartMillis
      }
    }
  }

  /** Renews all leases (2). */
  get #heartbeat(): Effect.Effect<void> {
    const renewAll = Effect.suspend(() =>
      this.#verifyLeases(this.jobs, (jobScope, leased, row) => renew(jobScope, leased.job.id, row, undefined))
    )
    this.#callbacks.onHeartbeat()
    const retryUntilRenewed = Effect.forever(
      Effect.flatMap(Effect.exit(renewAll), (exit) =>
        Exit.isSuccess(exit)
          ? Effect.fail("renewed" as const)
          : this.logAndBackOff("renewing leases", exit.cause))
    )
    // one that never ends must not keep the next one from jobs that were taken since
    return Effect.ignore(Effect.raceFirst(retryUntilRenewed, Effect.sleep(this.#timeoutMillis)))
  }
}
