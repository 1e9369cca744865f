/** Job metrics, labelled by job type. docs/guides/jobs.md lists them. */
import * as Effect from "effect/Effect"
import * as Metric from "effect/Metric"
import type * as Tuple from "../../../Tuple.ts"
import { formatElement } from "../../diagnostics/formatElement.ts"
import { byLabel, counter, recordMetricSync, series } from "../../telemetry/metrics.ts"
import { recordActivity } from "../../tenant/activityRecorder.ts"
import type { Field } from "../../tenant/activityRows.ts"
import type { Attempt, Keyspace } from "../../transaction/attempt.ts"
import { elementToMapKey } from "../definition/model.ts"

const DURATION_BUCKETS = Metric.boundariesFromIterable([1, 5, 10, 50, 100, 500, 1_000, 5_000, 10_000, 60_000, 600_000])

const claimed = counter("effect_dgen_jobs_claimed", "Job attempts that were claimed")
const finished = counter("effect_dgen_jobs_finished", "Job attempts that succeeded")
const failed = counter("effect_dgen_jobs_failed", "Job attempts that failed or whose lease expired")
const dead = counter("effect_dgen_jobs_dead", "Jobs that were marked dead")
const continuations = counter("effect_dgen_jobs_continuations", "Continuations that were sent")
const waitingMillis = () =>
  Metric.histogram("effect_dgen_jobs_waiting_millis", {
    description: "Time from when a job became due until its handler started, in milliseconds",
    boundaries: DURATION_BUCKETS
  })
const runMillis = () =>
  Metric.histogram("effect_dgen_jobs_run_millis", {
    description: "Duration of one run of a job handler, in milliseconds",
    boundaries: DURATION_BUCKETS
  })
const pending = () =>
  Metric.gauge("effect_dgen_jobs_pending", {
    description: "Pending jobs, including those scheduled for later, as last sampled by a worker"
  })
const oldestAgeMillis = () =>
  Metric.gauge("effect_dgen_jobs_oldest_age_millis", {
    description: "Time since the oldest pending job became due, in milliseconds, as last sampled by a worker"
  })

/** The metrics of one job type. */
export interface JobMetrics {
  readonly claimed: Metric.Counter<number>
  readonly finished: Metric.Counter<number>
  readonly failed: Metric.Counter<number>
  readonly dead: Metric.Counter<number>
  readonly continuations: Metric.Counter<number>
  readonly waitingMillis: Metric.Histogram<number>
  readonly runMillis: Metric.Histogram<number>
  readonly pending: Metric.Gauge<number>
  readonly oldestAgeMillis: Metric.Gauge<number>
}

const make = (type: string): JobMetrics => {
  const forType = <Input, State>(metric: () => Metric.Metric<Input, State>) => series(metric, { type })
  return {
    claimed: forType(claimed),
    finished: forType(finished),
    failed: forType(failed),
    dead: forType(dead),
    continuations: forType(continuations),
    waitingMillis: forType(waitingMillis),
    runMillis: forType(runMillis),
    pending: forType(pending),
    oldestAgeMillis: forType(oldestAgeMillis)
  }
}

export const getJobMetrics = byLabel(make, "other types", elementToMapKey, formatElement)

/** Records a value in the tenant's activity, for a job type. */
export const recordJobActivity = (keyspace: Keyspace, type: Tuple.Element, field: Field, value: number): void =>
  recordActivity(keyspace, "job", type, field, value, elementToMapKey(type))

/** Adds `count` to a counter once the transaction is durable. */
export const countOnCommit = (
  tx: Attempt,
  type: Tuple.Element,
  metric: "claimed" | "finished" | "continuations",
  count: number
): Effect.Effect<void> =>
  count === 0 ?
    Effect.void :
    Effect.withFiber(({ context }) => {
      tx.onCommit.push(() => recordMetricSync(getJobMetrics(type)[metric], count, context))
      if (metric === "finished") tx.onCommit.push(() => recordJobActivity(tx.keyspace, type, "jobsFinished", count))
      return Effect.void
    })
