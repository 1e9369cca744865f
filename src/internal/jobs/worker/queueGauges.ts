/**
 * Samples the length and the age of the pending queue for the type's gauges. Worker iterations and heartbeats trigger
 * the samples. An idle worker therefore reads nothing, and a worker whose handlers are all slow still reports a growing
 * backlog.
 *
 * Owner: one sampler per worker.
 */
import * as Clock from "effect/Clock"
import * as Effect from "effect/Effect"
import type * as Latch from "effect/Latch"
import { whenRequested } from "../../base/runtime/backgroundLoop.ts"
import { recordMetricSync } from "../../base/telemetry/metrics.ts"
import { transact } from "../../store/transaction/retryLoop.ts"
import { withAttempt } from "../../store/transaction/service.ts"
import type { JobTypeModel } from "../definition/model.ts"
import type { JobTypeRuntime } from "../maintenance/typeRuntime.ts"
import { counts } from "../operations/list.ts"
import { getJobMetrics, recordJobActivity } from "../storage/metrics.ts"
import type { ClaimBackoff } from "./claimBackoff.ts"
import { earliestDueTime } from "./pendingCursor.ts"

/** Minimum interval between samples, in milliseconds. */
const MIN_SAMPLE_INTERVAL_MILLIS = 1_000

/** Number of further intervals for which a standby pauses. The worker that claims the jobs samples the same queue. */
const STANDBY_INTERVALS = 14

/** Returns a step that waits until `request` is opened, takes one sample and pauses. */
export const sampleQueue = (
  runtime: JobTypeRuntime,
  model: JobTypeModel,
  request: Latch.Latch,
  backoff: ClaimBackoff
): Effect.Effect<void> => {
  const metrics = getJobMetrics(model.type)
  const read = withAttempt((tx) => Effect.zip(counts(model), earliestDueTime({ model, tx, keys: runtime.keys })))
  const sample = Effect.gen(function*() {
    const [{ pending }, oldest] = yield* transact(runtime.tenant, read)
    const context = yield* Effect.context<never>()
    recordMetricSync(metrics.pending, pending, context)
    const ageMillis = Math.max(0, (yield* Clock.currentTimeMillis) - oldest)
    recordMetricSync(metrics.oldestAgeMillis, ageMillis, context)
    // Jobs that are not due yet are no activity.
    if (ageMillis === 0) return
    recordJobActivity(runtime.tenant, model.type, "maxPendingJobs", pending)
    recordJobActivity(runtime.tenant, model.type, "maxJobWaitMillis", ageMillis)
  })
  const pause = Effect.repeat(Effect.sleep(MIN_SAMPLE_INTERVAL_MILLIS), {
    while: () => backoff.isStandby,
    times: STANDBY_INTERVALS
  })
  // The worker's own loops already log store failures.
  return whenRequested(request, Effect.andThen(Effect.ignore(sample), pause))
}
