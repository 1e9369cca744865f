/**
 * The gauge that keeps an autoscaler from removing a busy worker. The other gauges measure work that waits, so they are all 0
 * while long jobs run and no further job is due.
 */
import type * as Effect from "effect/Effect"
import type * as Scope from "effect/Scope"
import { CombinedGauge } from "../../base/telemetry/combinedGauge.ts"
import type { JobTypeModel } from "../definition/model.ts"
import { getJobMetrics } from "../storage/metrics.ts"

const gauge = new CombinedGauge(
  "effect_dgen_jobs_busy_slots",
  "Jobs, batches and workflow runs that the workers of this process are running",
  "sum"
)

export const reportBusySlots = (model: JobTypeModel, count: () => number): Effect.Effect<void, never, Scope.Scope> =>
  gauge.report(getJobMetrics(model.type).labels, count)
