/** Job metrics, labelled by job type. docs/reference/telemetry.md lists them. */
import * as Effect from "effect/Effect"
import type * as Tuple from "../../../Tuple.ts"
import { allSeries, byLabel, counter, histogram, recordMetricSync } from "../../base/telemetry/metrics.ts"
import { recordActivity } from "../../store/monitoring/activityRecorder.ts"
import type { Field } from "../../store/monitoring/activityRows.ts"
import type { Attempt, Keyspace } from "../../store/transaction/attempt/attempt.ts"
import { elementToMapKey } from "../definition/model.ts"
import { labelsOfType } from "../definition/typeNames.ts"

const DURATION_BUCKETS = [1, 5, 10, 50, 100, 500, 1_000, 5_000, 10_000, 60_000, 600_000]

const METRICS = {
  claimed: counter("effect_dgen_jobs_claimed_total", "Job attempts that were claimed"),
  finished: counter("effect_dgen_jobs_finished_total", "Job attempts that succeeded"),
  failed: counter("effect_dgen_jobs_failed_total", "Job attempts that failed or whose lease expired"),
  failing: counter(
    "effect_dgen_jobs_failing_attempts_total",
    "Job attempts that failed an hour or more after an earlier one, and left the same data"
  ),
  dead: counter("effect_dgen_jobs_dead_total", "Jobs that were marked dead"),
  removed: counter("effect_dgen_jobs_removed_total", "Ended jobs that were removed in bulk, as after their retention"),
  continuations: counter("effect_dgen_jobs_continuations_total", "Continuations that were sent"),
  waitingMillis: histogram(
    "effect_dgen_jobs_waiting_millis",
    "Time from when a job became due until its handler started, in milliseconds",
    DURATION_BUCKETS
  ),
  runMillis: histogram(
    "effect_dgen_jobs_run_millis",
    "Duration of one run of a job handler, in milliseconds",
    DURATION_BUCKETS
  )
}

/** Returns the metrics of one job type. */
export const getJobMetrics = byLabel(
  (labels) => ({ ...allSeries(METRICS, labels), labels }),
  { kind: "other", type: "other types" },
  elementToMapKey,
  labelsOfType
)

export type JobMetrics = ReturnType<typeof getJobMetrics>

/** Records a value for a job type in the stored statistics that `Admin.tenants.activity` reads. */
export const recordJobActivity = (keyspace: Keyspace, type: Tuple.Element, field: Field, value: number): void =>
  recordActivity(keyspace, "job", type, field, value, elementToMapKey(type))

/** Adds `count` to a counter once the transaction is durable. */
export const countOnCommit = (
  tx: Attempt,
  type: Tuple.Element,
  metric: "claimed" | "finished" | "failing" | "removed" | "continuations",
  count: number
): Effect.Effect<void> =>
  count === 0 ?
    Effect.void :
    Effect.withFiber(({ context }) => {
      tx.onCommit.push(() => recordMetricSync(getJobMetrics(type)[metric], count, context))
      if (metric === "finished") tx.onCommit.push(() => recordJobActivity(tx.keyspace, type, "jobsFinished", count))
      return Effect.void
    })
