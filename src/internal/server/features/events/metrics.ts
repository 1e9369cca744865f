/** Event log metrics, labelled by definition name. docs/reference/telemetry.md lists them. */
import * as Metric from "effect/Metric"
import { memoizeByName } from "../../../base/collections/memoizeByName.ts"
import * as Metrics from "../../../base/telemetry/metrics.ts"

const emitted = Metrics.counter("effect_dgen_events_emitted_total", "Events that were appended to a log")

const removed = Metrics.counter(
  "effect_dgen_events_removed_total",
  "Events that were deleted, by reason: retention or kill"
)

const followers = () => Metric.gauge("effect_dgen_event_followers", { description: "Streams that follow an event log" })

export const getEventMetrics = memoizeByName((server) => ({
  emitted: Metrics.series(emitted, { server }),
  removedByRetention: Metrics.series(removed, { server, reason: "retention" }),
  removedByKill: Metrics.series(removed, { server, reason: "kill" }),
  followers: Metrics.series(followers, { server })
}))
