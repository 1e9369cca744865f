/** The idle check of a worker (`tenant/idleChecks.ts`). */
import * as Effect from "effect/Effect"
import { formatElement } from "../../diagnostics/formatElement.ts"
import type { IdleCheck } from "../../tenant/idleChecks.ts"
import type { Attempt } from "../../transaction/attempt.ts"
import { transact } from "../../transaction/retryLoop.ts"
import { withAttempt } from "../../transaction/service.ts"
import type { JobTypeRuntime } from "../maintenance/typeRuntime.ts"
import { hasUnresolvedOutcomes } from "../storage/dependents.ts"
import type { ClaimResult } from "./claim.ts"
import type { LeasedJob } from "./leases.ts"

interface WorkerStatus {
  readonly leased: Iterable<LeasedJob>
  readonly lastScan: Pick<ClaimResult, "nextDueAt" | "observed" | "watch"> | undefined
}

/**
 * A worker is idle if it has no job and nothing would wake it (`claim.ts`, invariant 5). Jobs that a pause or a limit
 * holds back therefore do not count.
 */
export const checkWorker = (
  { keys, tenant, type }: JobTypeRuntime,
  status: () => WorkerStatus
): IdleCheck => {
  const describe = Effect.fnUntraced(function*(tx: Attempt) {
    const { lastScan, leased } = status()
    const running = Array.from(leased, ({ job }) => `the job ${formatElement(job.id)} is running`)
    if (running.length > 0) return running
    const isWaiting = lastScan !== undefined && lastScan.nextDueAt > tx.timeMillis &&
      (yield* lastScan.watch.isUnchanged(tx, lastScan.observed))
    if (!isWaiting) return ["the worker has not yet claimed the due jobs"]
    return (yield* hasUnresolvedOutcomes({ keys, tx })) ? ["the dependents of an ended job are being updated"] : []
  })
  return Effect.map(
    transact(tenant, withAttempt(describe)),
    (lines) => lines.map((line) => `jobs of type ${formatElement(type)}: ${line}`)
  )
}
