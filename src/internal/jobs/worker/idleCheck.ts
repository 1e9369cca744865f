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
  /** What the worker waits for since it has claimed all that it may, or `undefined` if it has yet to do so. */
  readonly lastScan: ScanEnd | undefined
}

/**
 * A worker is idle if it has no job and nothing would wake it (`claim/claim.ts`). Jobs that a pause or a limit
 * holds back therefore do not count.
 */
export const checkWorker = (
  { keys, tenant, type }: JobTypeRuntime,
  status: () => WorkerStatus
): IdleCheck => {
  const readUnresolved = runTransaction(tenant, (tx) => hasUnresolvedOutcomes({ keys, tx }))
  const describe = Effect.gen(function*() {
    const { lastScan, leased } = status()
    const running = Array.from(leased, ({ job }) => `the job ${formatElement(job.id)} is running`)
    if (running.length > 0) return running
    // Resolving an outcome can make a job claimable, so the watch key is checked afterwards.
    if (yield* readUnresolved) return ["the dependents of an ended job are being updated"]
    const isWaiting = lastScan !== undefined && lastScan.nextDueAt > (yield* Clock.currentTimeMillis) &&
      (yield* lastScan.watch.isUnchanged(lastScan.observed))
    return isWaiting ? [] : ["the worker has not yet claimed the due jobs"]
  })
  return Effect.map(describe, (lines) => lines.map((line) => `${formatJobs(type)}: ${line}`))
}

/** The next work of a worker is the job that its latest scan found to be due next, or the expiry of a lease. */
export const dueOfWorker =
  (runtime: JobTypeRuntime, check: IdleCheck, nextJobMillis: () => number): DueCheck => (run) =>
    Effect.zipWith(maintainOnce(runtime, runtime.activeModel), dueUnlessBusy(check, nextJobMillis)(run), Math.min)
