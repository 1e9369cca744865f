/**
 * Shows a job type's backlog in two gauges: the number of pending jobs, and how long the oldest due one has waited. A
 * sample reads the store, so it is taken only on request. The worker requests one at each iteration and heartbeat. An
 * idle worker therefore reads nothing, and a worker whose handlers are all slow still reports a growing backlog.
 *
 * Owner: one sampler per worker.
 */
import * as Clock from "effect/Clock"
import * as Effect from "effect/Effect"
import type * as Latch from "effect/Latch"
import { whenRequested } from "../../base/background/backgroundLoop.ts"
import * as Bytes from "../../base/encoding/bytes.ts"
import { allReads } from "../../base/runtime/eager.ts"
import { ageSince, CombinedGauge } from "../../base/telemetry/combinedGauge.ts"
import { withAttempt } from "../../store/transaction/attempt/service.ts"
import { transact } from "../../store/transaction/retries/retryLoop.ts"
import type { ClaimBackoff } from "../claim/claimBackoff.ts"
import { earliestDueTime } from "../claim/dueTime.ts"
import { elementToMapKey, type JobScope, type JobTypeModel } from "../definition/model.ts"
import type { JobTypeRuntime } from "../maintenance/typeRuntime.ts"
import { countStates } from "../operations/list.ts"
import { getJobMetrics, recordJobActivity } from "../storage/metrics.ts"
import { StoredSettings } from "../storage/settings.ts"

/** Minimum interval between samples, in milliseconds. */
const MIN_SAMPLE_INTERVAL_MILLIS = 1_000

/**
 * Number of further intervals that a worker waits while another process keeps claiming the jobs first (`isStandby`).
 * That process samples the same queue.
 */
const STANDBY_INTERVALS = 14

const pendingGauge = new CombinedGauge(
  "effect_dgen_jobs_pending",
  "Pending jobs, including those scheduled for later, as last sampled by a worker",
  "sum"
)

const ageGauge = new CombinedGauge(
  "effect_dgen_jobs_oldest_age_millis",
  "Time since the oldest pending job that a worker has sampled became due, in milliseconds, or 0 during a pause",
  "max"
)

/** Returns the earliest due time, or `Infinity` while the type is paused, because more workers would not help then. */
const readWaitingSince = (jobScope: JobScope): Effect.Effect<number> =>
  Effect.map(
    allReads([StoredSettings.of(jobScope.keys).get(jobScope.tx, [], "snapshot"), earliestDueTime(jobScope)]),
    ([settings, dueMillis]) => settings?.isPaused === true ? Infinity : dueMillis
  )

/** Takes one sample and then waits for the interval, each time that `sampleRequest` is opened. */
export const sampleQueue = (
  runtime: JobTypeRuntime,
  model: JobTypeModel,
  sampleRequest: Latch.Latch,
  backoff: ClaimBackoff
): Effect.Effect<void> =>
  Effect.withFiber(({ context }) => {
    const { labels } = getJobMetrics(model.type)
    const source = { context }
    // Identifies the queue, so that it counts once even if several workers of this process sample it.
    const queueId = [
      runtime.tenant.backend,
      Bytes.toLatin1(runtime.tenant.prefix) + elementToMapKey(model.type)
    ] as const
    // A workflow (`isResumable`) has a pending job even while it only sleeps, so only the age shows whether a workflow
    // has a backlog.
    const reportsLength = model.isResumable !== true
    const gauges = reportsLength ? [pendingGauge, ageGauge] : [ageGauge]
    const reset = Effect.sync(() => gauges.forEach((gauge) => gauge.set(source, labels, 0)))
    let lastDueMillis = Infinity
    const readCounts = reportsLength ? countStates(model) : Effect.succeed({ pending: 0 })
    const read = withAttempt((tx) => Effect.zip(readCounts, readWaitingSince({ model, tx, keys: runtime.keys })))
    // A pause of the tenant requests no sample, so it is checked whenever the metrics are collected.
    const setAge = (ageMillis: () => number) =>
      ageGauge.set(source, labels, () => runtime.tenant.gate.isPaused ? 0 : ageMillis(), queueId)
    const sample = Effect.gen(function*() {
      const [{ pending }, dueMillis] = yield* transact(runtime.tenant, read)
      lastDueMillis = dueMillis
      if (reportsLength) pendingGauge.set(source, labels, pending, queueId)
      const ageMillis = Math.max(0, (yield* Clock.currentTimeMillis) - dueMillis)
      setAge(() => ageMillis)
      // Jobs that are not due yet are no activity.
      if (ageMillis === 0) return
      recordJobActivity(runtime.tenant, model.type, "maxPendingJobs", pending)
      recordJobActivity(runtime.tenant, model.type, "maxJobWaitMillis", ageMillis)
    })
    const wait = Effect.repeat(Effect.sleep(MIN_SAMPLE_INTERVAL_MILLIS), {
      while: () => backoff.isStandby,
      times: STANDBY_INTERVALS
    })
    // Without a request the queue has not moved, as under a rate limit, so its oldest job keeps ageing.
    const keepAgeGrowing = Effect.sync(() => {
      if (!sampleRequest.isOpen()) setAge(ageSince(context, lastDueMillis))
    })
    // The worker's own loops already log store failures.
    const step = whenRequested(sampleRequest, Effect.all([Effect.ignore(sample), wait, keepAgeGrowing]))
    return Effect.ensuring(Effect.forever(step), reset)
  })
