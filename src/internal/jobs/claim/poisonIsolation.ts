/**
 * Finds a poison job, one that crashes its process, without sacrificing the jobs that run beside it. Suppose that one
 * of 50 running jobs exhausts the memory. All 50 leases expire, the next worker claims the same 50 and crashes too, and
 * so on until all have used up their attempts.
 *
 * Jobs whose leases keep expiring are therefore _suspects_. They run in groups that shrink with each further crash,
 * until each runs alone. A _scan_, a worker's pass over the due jobs, asks `admit` for every job that it wants to
 * claim. A job that is refused is _held back_: it stays in the queue. A worker has one _slot_ for each job that it can
 * run at a time.
 *
 * Owner: one isolator per worker. The isolators of a tenant layer see each other's jobs, including those being claimed.
 *
 * 1. A single expiry is more often caused by a deployment than by a poison job, so it restricts nothing. After two in a
 *    row, suspects get half of their worker's slots, after three the square root of that, and after four each runs
 *    alone. A job that is near `maxAttempts` or `maxLostRuns` skips stages, so that a final attempt after an expiry
 *    always runs alone.
 * 2. Groups hold back only other suspects of their worker. A suspect that runs alone holds back all jobs of its worker,
 *    among which more poison is likely, and the exposed jobs of other workers: those whose last lease has expired or
 *    that are on their last attempt. Its crash therefore makes no other job dead.
 * 3. Before a suspect runs alone, the jobs that it would hold back _drain_: the running ones end, and no more start.
 *    One worker at a time may ask for that.
 * 4. Handlers can be slow, or wait for a job that is held back. A drain therefore ends after one lease timeout. A
 *    cooldown follows, and the next drain may take twice as long. After `ISOLATION_LEASE_TIMEOUTS`, a running suspect
 *    no longer counts towards its group, and one that runs alone holds back only other suspects.
 * 5. A worker is _affected_ for `ISOLATION_LEASE_TIMEOUTS` after its scan has met a job that has lost two leases in a
 *    row. Its next new job may be poison too, and would make a harmless job of another type dead in that job's last
 *    run. A suspect that runs alone therefore holds back all jobs of the affected workers, and waits for their drain.
 *    Affected workers also see each other across the tenants of a `Tenant.makeMap`, which crash together.
 */
import * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import { memoize } from "effect/Function"
import type * as Scope from "effect/Scope"
import type * as Tuple from "../../../Tuple.ts"
import { formatElement } from "../../base/diagnostics/formatElement.ts"
import { addScoped } from "../../base/runtime/addScoped.ts"
import { logDistinctWarning, logWarning } from "../../base/telemetry/logging.ts"
import type { TenantRuntime } from "../../store/tenant/service.ts"
import { CurrentWorkerGroup } from "../../store/tenant/workerGroup.ts"
import type { JobTypeModel } from "../definition/model.ts"
import { countRunsLeft, TOLERATED_EXPIRIES } from "../definition/retry.ts"
import { formatJobs } from "../definition/typeNames.ts"
import type { Job } from "../storage/job.ts"
import type { StoredJobRow } from "../storage/row.ts"

/** Length of the cooldown after a drain times out, as a multiple of the drain timeout. */
const COOLDOWN_FACTOR = 4

/** Time for which a running suspect holds other jobs back, as a multiple of its type's lease timeout. */
const ISOLATION_LEASE_TIMEOUTS = 4

/** The gap after a suspect has run alone, as a share of that run. The jobs that it has held back start in this gap. */
const GAP_SHARE = 0.1

/**
 * How a job may run. A `"free"` job can afford a crash. An `"exposed"` one has just lost a lease or has one attempt
 * left, and is kept away from a suspect that runs alone. The other three are suspects.
 */
type Stage = "free" | "exposed" | "largeGroup" | "smallGroup" | "alone"

/** Returns the stage of a pending job. */
const stageOf = (model: JobTypeModel, row: StoredJobRow): Stage => {
  const { expiredLeases } = row
  const attemptsLeft = countRunsLeft(model, row)
  if (expiredLeases === 0) return attemptsLeft > 1 ? "free" : "exposed"
  if (attemptsLeft <= 1) return "alone"
  if (expiredLeases === 1) return "exposed"
  // The number of further expiries after which the job must run alone.
  const groupStages = TOLERATED_EXPIRIES - expiredLeases
  if (groupStages <= 0) return "alone"
  return groupStages === 1 || attemptsLeft === 2 ? "smallGroup" : "largeGroup"
}

/** The view that an isolator has of its worker. */
interface IsolatedWorker {
  readonly slots: () => number
  readonly usedSlots: () => number
  readonly leaseTimeoutMillis: () => number
  readonly nowMillis: () => number
  /** Makes the worker scan again. */
  readonly wake: () => void
}

/** A job whose stage is not `"free"`, from `admit` until its lease ends. */
interface Admission {
  readonly stage: Stage
  readonly sinceMillis: number
  /** The time at which it stops holding other jobs back. */
  readonly untilMillis: number
}

const isolatorsOf = memoize((_tenant: TenantRuntime) => new Set<PoisonIsolator>())

/** The isolators that are or have been affected, for a tenant layer or for a group of them. */
const affectedOf = memoize((_owner: object) => new Set<PoisonIsolator>())

export class PoisonIsolator {
  /** Set if the latest scan has held a job back. The worker is woken when a job ends, and must scan again at this time. */
  rescanAtMillis: number | undefined
  readonly #all: Set<PoisonIsolator>
  readonly #affected: Set<PoisonIsolator>
  readonly #model: JobTypeModel
  readonly #worker: IsolatedWorker
  /** The admissions of the scan in progress, by job id. */
  readonly #claiming = new Map<Tuple.Element, Admission>()
  readonly #running = new Map<Job<any>, Admission>()
  #alone: Admission | undefined
  #isDrainNeeded = false
  #drainUntilMillis = -Infinity
  #drainTimeoutMillis = 0
  #cooldownUntilMillis = -Infinity
  #gapUntilMillis = -Infinity
  #affectedUntilMillis = -Infinity
  /** The time until which each group stage is not logged again. */
  readonly #quietUntilMillis = new Map<Stage, number>()

  constructor(tenant: TenantRuntime, model: JobTypeModel, worker: IsolatedWorker) {
    this.#all = isolatorsOf(tenant)
    this.#affected = affectedOf(Context.get(tenant.context, CurrentWorkerGroup) ?? tenant)
    this.#model = model
    this.#worker = worker
  }

  /** Makes the isolator visible to the others until the scope closes. */
  get register(): Effect.Effect<void, never, Scope.Scope> {
    const leave = Effect.sync(() => {
      this.#affected.delete(this)
      this.#wakeWaiting()
    })
    return Effect.andThen(Effect.addFinalizer(() => leave), addScoped(this.#all, this))
  }

  /** Whether the worker may start no job, because a suspect runs alone or waits to. */
  get isIsolating(): boolean {
    const now = this.#worker.nowMillis()
    return this.#heldUntil("free", now) > now
  }

  /** Whether the latest scan has held a job back. */
  get isHoldingBack(): boolean {
    return this.rescanAtMillis !== undefined
  }

  /** Starts a scan, and forgets the admissions of one that has not committed. */
  beginScan(): void {
    this.rescanAtMillis = undefined
    this.#isDrainNeeded = false
    this.#dropUnclaimed()
  }

  /** Returns whether the scan, which has claimed `claimed` jobs, may claim this one. */
  admit(id: Tuple.Element, row: StoredJobRow, claimed: number): boolean {
    const now = this.#worker.nowMillis()
    const stage = stageOf(this.#model, row)
    const untilMillis = now + ISOLATION_LEASE_TIMEOUTS * this.#worker.leaseTimeoutMillis()
    if (row.expiredLeases > 1) {
      this.#affectedUntilMillis = untilMillis
      this.#affected.add(this)
    }
    const heldUntil = stage === "alone" ? this.#requestIsolation(claimed, now) : this.#heldUntil(stage, now)
    if (heldUntil > now) {
      this.rescanAtMillis = Math.min(this.rescanAtMillis ?? Infinity, heldUntil)
      return false
    }
    if (stage === "free") return true
    const admission = { stage, sinceMillis: now, untilMillis }
    this.#claiming.set(id, admission)
    if (stage === "alone") this.#alone = admission
    return true
  }

  /** Ends a scan with the jobs that it has committed. Returns the warnings to log before their handlers start. */
  endScan(jobs: ReadonlyArray<Job<any>>): Effect.Effect<void> {
    const warnings: Array<Effect.Effect<void>> = []
    for (const job of jobs) {
      const admission = this.#claiming.get(job.id)
      if (admission === undefined) continue
      this.#claiming.delete(job.id)
      this.#running.set(job, admission)
      if (admission.stage !== "exposed") warnings.push(this.#warn(job, admission))
    }
    this.#dropUnclaimed()
    // The suspect has been claimed, here or by another process.
    if (!this.#isDrainNeeded && this.#drainUntilMillis > this.#worker.nowMillis()) {
      this.#drainUntilMillis = -Infinity
      this.#cooldownUntilMillis = -Infinity
      this.#drainTimeoutMillis = 0
      this.#wakeWaiting()
    }
    return warnings.length === 0 ? Effect.void : Effect.all(warnings, { discard: true })
  }

  onJobRemoved(job: Job<any>): void {
    const admission = this.#running.get(job)
    if (admission === undefined && !this.#affected.has(this)) return
    this.#running.delete(job)
    if (admission !== undefined && admission === this.#alone) {
      const now = this.#worker.nowMillis()
      this.#alone = undefined
      this.#gapUntilMillis = now + GAP_SHARE * (Math.min(now, admission.untilMillis) - admission.sinceMillis)
    }
    this.#wakeWaiting()
  }

  // --- internal ---

  get #isolatingUntilMillis(): number {
    return this.#alone?.untilMillis ?? this.#drainUntilMillis
  }

  #isAffected(now: number): boolean {
    return this.#affectedUntilMillis > now
  }

  /** Returns the isolators whose jobs this one takes into account, including itself. */
  #peers(now: number): ReadonlyArray<PoisonIsolator> {
    if (!this.#isAffected(now)) return [...this.#all]
    return [...new Set([...this.#all, ...[...this.#affected].filter((isolator) => isolator.#isAffected(now))])]
  }

  #groupSize(stage: Stage): number {
    const half = this.#worker.slots() / 2
    return Math.max(1, Math.ceil(stage === "largeGroup" ? half : Math.sqrt(half)))
  }

  /** Returns the time until which a job that need not run alone is held back, unless other jobs end before. */
  #heldUntil(stage: Stage, now: number): number {
    if (stage === "free" && !this.#isAffected(now)) return this.#isolatingUntilMillis
    const all = this.#peers(now)
    const isolatingUntil = Math.max(...all.map((isolator) => isolator.#isolatingUntilMillis))
    if (stage === "free" || stage === "exposed" || isolatingUntil > now) return isolatingUntil
    if (all.some((isolator) => isolator.#alone !== undefined)) return Infinity
    const group = [...this.#running.values(), ...this.#claiming.values()]
      .filter((other) => other.stage === stage && other.untilMillis > now)
    return group.length < this.#groupSize(stage) ? now : group[0]!.untilMillis
  }

  /** Like `#heldUntil` for a job that must run alone. Starts a drain if one is needed and allowed. */
  #requestIsolation(claimed: number, now: number): number {
    const all = this.#peers(now)
    if (all.some((isolator) => isolator.#alone !== undefined)) return Infinity
    const draining = all.find((isolator) => isolator !== this && isolator.#drainUntilMillis > now)
    if (draining !== undefined) return draining.#drainUntilMillis
    if (now < this.#gapUntilMillis) return this.#gapUntilMillis
    const hasExposedJobs = all.some((isolator) => isolator.#running.size + isolator.#claiming.size > 0)
    const hasAffectedJobs = all.some((isolator) => isolator.#isAffected(now) && isolator.#worker.usedSlots() > 0)
    this.#isDrainNeeded = hasExposedJobs || hasAffectedJobs || claimed + this.#worker.usedSlots() > 0
    if (!this.#isDrainNeeded) return now
    if (now >= this.#cooldownUntilMillis) {
      this.#drainTimeoutMillis = Math.max(this.#worker.leaseTimeoutMillis(), 2 * this.#drainTimeoutMillis)
      this.#drainUntilMillis = now + this.#drainTimeoutMillis
      this.#cooldownUntilMillis = this.#drainUntilMillis + COOLDOWN_FACTOR * this.#drainTimeoutMillis
    }
    return this.#cooldownUntilMillis
  }

  #dropUnclaimed(): void {
    if (this.#claiming.size === 0) return
    for (const admission of this.#claiming.values()) if (admission === this.#alone) this.#alone = undefined
    this.#claiming.clear()
    this.#wakeWaiting()
  }

  #wakeWaiting(): void {
    for (const isolators of [this.#all, this.#affected]) {
      for (const isolator of isolators) if (isolator.isHoldingBack) isolator.#worker.wake()
    }
  }

  #warn({ id }: Job<any>, { sinceMillis, stage, untilMillis }: Admission): Effect.Effect<void> {
    const prefix = `${formatJobs(this.#model.type)}: poison-job isolation`
    if (stage === "alone") {
      const text = `${prefix} runs the job ${formatElement(id)} alone. ` +
        "If this process crashes or stalls now, suspect that job"
      // It may be the last entry of this process, so it must not be counted as a repeat of another job's.
      return logDistinctWarning(text)
    }
    if (sinceMillis < (this.#quietUntilMillis.get(stage) ?? -Infinity)) return Effect.void
    this.#quietUntilMillis.set(stage, untilMillis)
    return logWarning(
      `${prefix} runs at most ${this.#groupSize(stage)} suspects at a time, such as ${formatElement(id)}. ` +
        "Their leases have expired repeatedly, so one of them may crash its process or block the event loop"
    )
  }
}
