/** Workflow metrics, labelled by workflow. docs/reference/telemetry.md lists them. */
import * as Effect from "effect/Effect"
import * as Metric from "effect/Metric"
import { byLabel, counter, recordMetricSync, series } from "../base/telemetry/metrics.ts"
import type { Attempt } from "../store/transaction/attempt/attempt.ts"

const started = counter("effect_dgen_workflows_started", "Executions that were started")
const ended = counter("effect_dgen_workflows_ended", "Executions that finished, by status")
const steps = counter("effect_dgen_workflows_steps", "Activity attempts whose exit was recorded")
const replays = counter("effect_dgen_workflows_replays", "Runs that began with a stored history")
const durationMillis = () =>
  Metric.histogram("effect_dgen_workflows_duration_millis", {
    description: "Time from the start of an execution until it finished, including suspensions, in milliseconds",
    // From 10 ms to 30 days.
    boundaries: Metric.boundariesFromIterable([10, 100, 1e3, 1e4, 6e4, 6e5, 36e5, 216e5, 864e5, 6_048e5, 25_920e5])
  })

const make = (workflow: string) => ({
  started: series(started, { workflow }),
  succeeded: series(ended, { workflow, status: "succeeded" }),
  failed: series(ended, { workflow, status: "failed" }),
  interrupted: series(ended, { workflow, status: "interrupted" }),
  steps: series(steps, { workflow }),
  replays: series(replays, { workflow }),
  durationMillis: series(durationMillis, { workflow })
})

type WorkflowMetrics = ReturnType<typeof make>

const getMetrics = byLabel(make, "other workflows", (workflow: string) => workflow)

/** Updates a metric: once `tx` is durable, or at once if there is no transaction. */
export const recordMetric = (
  tx: Attempt | undefined,
  workflow: string,
  metric: keyof WorkflowMetrics,
  value = 1
): Effect.Effect<void> =>
  Effect.withFiber(({ context }) => {
    const record = () => recordMetricSync(getMetrics(workflow)[metric], value, context)
    if (tx === undefined) record()
    else tx.onCommit.push(record)
    return Effect.void
  })
