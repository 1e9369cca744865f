/**
 * Tells `DgenTest.awaitIdle` and `Tenant.runUntilIdle` whether a worker has unfinished work, and when it will next have
 * some, so that they know when to return (`store/tenant/idleChecks.ts`).
 */
import * as Clock from "effect/Clock"
import * as Effect from "effect/Effect"
import { formatElement } from "../../base/diagnostics/formatElement.ts"
import { type DueCheck, dueUnlessBusy, type IdleCheck } from "../../store/tenant/idleChecks.ts"
import { runTransaction } from "../../store/transaction/retries/retryLoop.ts"
import type { ScanEnd } from "../claim/claim.ts"
import { formatJobs } from "../definition/typeNames.ts"
import { maintainOnce } from "../maintenance/rescuer.ts"
import type { JobTypeRuntime } from "../maintenance/typeRuntime.ts"
import { hasUnresolvedOutcomes } from "../storage/dependents.ts"
import type { LeasedJob } from "./leases.ts"

interface WorkerStatus {
  readonly leased: Iterable<LeasedJob>
  /**
   * The end of the worker's latest search for jobs, or `undefined` if it has yet to claim all that it may. It says when
   * the next job is due, and what the worker has `observed` in the key that changes when a job becomes claimable.
   */
  readonly lastScan: ScanEnd | undefined
}

/**
 * Returns a check that describes the worker's unfinished work, in one line each. A worker is idle if it runs no job and
 * nothing would wake it. Jobs that a pause or a limit holds back therefore do not count.
 */
export const checkWorker = (
  { keys, tenant, type }: JobTypeRuntime,
  status: () => WorkerStatus
): IdleCheck => {
  const hasDependentsToUpdate = runTransaction(tenant, (tx) => hasUnresolvedOutcomes({ keys, tx }))
  const describe = Effect.gen(function*() {
    const { lastScan, leased } = status()
    const running = Array.from(leased, ({ job }) => `the job ${formatElement(job.id)} is running`)
    if (running.length > 0) return running
    // Updating the jobs that depend on an ended one can make them claimable, so that is checked first.
    if (yield* hasDependentsToUpdate) return ["the dependents of an ended job are being updated"]
    const hasNothingToClaim = lastScan !== undefined && lastScan.nextDueAt > (yield* Clock.currentTimeMillis) &&
      (yield* lastScan.watch.isUnchanged(lastScan.observed))
    return hasNothingToClaim ? [] : ["the worker has not yet claimed the due jobs"]
  })
  return Effect.map(describe, (lines) => lines.map((line) => `${formatJobs(type)}: ${line}`))
}

/**
 * Returns a check of when the worker next has work: at once if it is busy, and otherwise when the next job is due or a
 * lease expires. The check also does the maintenance that is due, such as rescuing jobs.
 */
export const checkWorkerDueTime =
  (runtime: JobTypeRuntime, check: IdleCheck, nextJobMillis: () => number): DueCheck => (scope) =>
    Effect.zipWith(maintainOnce(runtime, runtime.activeModel), dueUnlessBusy(check, nextJobMillis)(scope), Math.min)
