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
import * as Bytes from "../../base/encoding/bytes.ts"
import { whenRequested } from "../../base/runtime/backgroundLoop.ts"
import { allReads } from "../../base/runtime/eager.ts"
import { ageSince, CombinedGauge } from "../../base/telemetry/combinedGauge.ts"
import { transact } from "../../store/transaction/retries/retryLoop.ts"
import { withAttempt } from "../../store/transaction/service.ts"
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
 * Number of further intervals that a standby waits: a worker that keeps losing its jobs to another process. That
 * process samples the same queue.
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

/** Takes one sample and then waits for the interval, each time that `request` is opened. */
export const sampleQueue = (
  runtime: JobTypeRuntime,
  model: JobTypeModel,
  request: Latch.Latch,
  backoff: ClaimBackoff
): Effect.Effect<void> =>
  Effect.withFiber(({ context }) => {
    const { labels } = getJobMetrics(model.type)
    const source = { context }
    const subject = [
      runtime.tenant.backend,
      Bytes.toLatin1(runtime.tenant.prefix) + elementToMapKey(model.type)
    ] as const
    // A workflow (`isResumable`) has a pending job even while it only sleeps, so only the age shows whether a workflow
    // has a backlog.
    const hasLength = model.isResumable !== true
    const gauges = hasLength ? [pendingGauge, ageGauge] : [ageGauge]
    const reset = Effect.sync(() => gauges.forEach((gauge) => gauge.set(source, labels, 0)))
    let lastDueMillis = Infinity
    const length = hasLength ? countStates(model) : Effect.succeed({ pending: 0 })
    const read = withAttempt((tx) => Effect.zip(length, readWaitingSince({ model, tx, keys: runtime.keys })))
    // A pause of the tenant requests no sample, so it is checked at each collection.
    const setAge = (ageMillis: () => number) =>
      ageGauge.set(source, labels, () => runtime.tenant.gate.isPaused ? 0 : ageMillis(), subject)
    const sample = Effect.gen(function*() {
      const [{ pending }, oldest] = yield* transact(runtime.tenant, read)
      lastDueMillis = oldest
      if (hasLength) pendingGauge.set(source, labels, pending, subject)
      const ageMillis = Math.max(0, (yield* Clock.currentTimeMillis) - oldest)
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
    const letAge = Effect.sync(() => {
      if (!request.isOpen()) setAge(ageSince(context, lastDueMillis))
    })
    // The worker's own loops already log store failures.
    const step = whenRequested(request, Effect.all([Effect.ignore(sample), wait, letAge]))
    return Effect.ensuring(Effect.forever(step), reset)
  })
