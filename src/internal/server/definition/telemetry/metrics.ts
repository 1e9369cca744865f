/** Server metrics, labelled by definition name. docs/reference/telemetry.md lists them with their units. */
import type * as Context from "effect/Context"
import type * as Effect from "effect/Effect"
import type * as Metric from "effect/Metric"
import * as Struct from "effect/Struct"
import type { BackendError } from "../../../../BackendError.ts"
import { memoizeByName } from "../../../base/collections/memoizeByName.ts"
import { startCounters } from "../../../base/telemetry/defects.ts"
import * as Metrics from "../../../base/telemetry/metrics.ts"
import { recordActivity } from "../../../store/monitoring/activityRecorder.ts"
import type { Field } from "../../../store/monitoring/activityRows.ts"
import type { Keyspace } from "../../../store/transaction/attempt/attempt.ts"

/** A server's metrics, and the context whose registry receives them. */
export interface MetricSource {
  readonly context: Context.Context<never>
  readonly metrics: ServerMetrics
  /** Absent for the metrics of a host. */
  readonly definition?: { readonly name: string }
  readonly tenant?: Keyspace
}

/** The series that also count towards the stored totals that `Admin.tenants.activity` shows. */
const activityFields = new WeakMap<object, Field | undefined>()

/** Every outcome of a message, with the stored total that it counts towards. */
const OUTCOME_FIELDS = {
  reply: "messages",
  noReply: "messages",
  error: "messages",
  stop: "messages",
  rejected: "messages",
  crash: "crashes",
  expired: "expired",
  lock: undefined,
  staleTimer: undefined,
  duplicate: undefined
} as const

/** Records a value in one of a server's metrics. */
export const record = (server: MetricSource, metric: Metric.Metric<number, unknown>, value: number): void => {
  Metrics.recordMetricSync(metric, value, server.context)
  const field = activityFields.get(metric)
  const { definition, tenant } = server
  if (field && definition && tenant) recordActivity(tenant, "server", definition.name, field, value)
}

/** Counts a transaction retry, and also a conflict if that was the reason. */
export const recordRetry = (server: MetricSource, error: BackendError): void => {
  record(server, server.metrics.retries, 1)
  if (error.reason._tag === "Conflict") record(server, server.metrics.conflicts, 1)
}

const messages = Metrics.counter(
  "effect_dgen_messages_total",
  "Messages processed, by outcome: reply, noReply, error, stop, lock, crash, rejected, or dropped as staleTimer, duplicate or expired"
)

const limitsReached = Metrics.counter(
  "effect_dgen_host_limits_reached_total",
  "Times that a host reached a limit, by limit: maxActions or maxLocked"
)

const BATCH_BUCKETS = [1, 2, 5, 10, 20, 50, 100, 200, 500, 1000]
const MILLIS_BUCKETS = [0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10, 25, 50, 100, 250, 1000]

/** The metrics whose only label is the definition. */
const METRICS = {
  retries: Metrics.counter("effect_dgen_retries_total", "Transaction retries, for any reason"),
  conflicts: Metrics.counter("effect_dgen_conflicts_total", "Transaction retries caused by a conflict"),
  deadLetters: Metrics.counter("effect_dgen_dead_letters_total", "Messages that were dead-lettered"),
  purged: Metrics.counter("effect_dgen_purged_total", "Servers that were purged"),
  keysAdded: Metrics.counter("effect_dgen_idempotency_keys_added_total", "New keys that were stored"),
  keysRemoved: Metrics.counter("effect_dgen_idempotency_keys_removed_total", "Expired keys that were deleted"),
  droppedCasts: Metrics.counter(
    "effect_dgen_dropped_casts_total",
    "Casts that were dropped, because their idempotency key was already used for a different message"
  ),
  subscriptionLoads: Metrics.counter("effect_dgen_subscription_loads_total", "States that were loaded for subscribers"),
  subscriptions: Metrics.gauge("effect_dgen_subscriptions", "Open subscriptions to the states of servers"),
  consumersEnded: Metrics.counter(
    "effect_dgen_consumers_ended_total",
    "Consumers that stopped because their restart schedule was exhausted"
  ),
  delegations: Metrics.counter(
    "effect_dgen_host_delegations_total",
    "Times that a host could not decode a server's state or message and asked another host to run the server"
  ),
  batchSize: Metrics.histogram("effect_dgen_batch_size", "Queued messages per committed batch", BATCH_BUCKETS),
  handlerMillis: Metrics.histogram(
    "effect_dgen_handler_millis",
    "Duration of one handler run, in milliseconds",
    MILLIS_BUCKETS
  ),
  stateBytes: Metrics.histogram(
    "effect_dgen_state_bytes",
    "Size of each committed state of at least 100,000 bytes, in bytes. The limit is 8,000,000",
    [250_000, 500_000, 1e6, 2e6, 4e6, 6e6, 7e6, 8e6]
  )
}

/** The metric series of one definition. */
export type ServerMetrics = ReturnType<typeof getServerMetrics>

/** Returns the metric series for a definition name. They are cached, because many servers share few names. */
export const getServerMetrics = memoizeByName((server) => {
  const series = Metrics.allSeries(METRICS, { server })
  activityFields.set(series.deadLetters, "deadLetters")
  const outcomes = Metrics.seriesByLabel(messages, { server }, "outcome", Struct.keys(OUTCOME_FIELDS))
  for (const outcome of Struct.keys(outcomes)) activityFields.set(outcomes[outcome], OUTCOME_FIELDS[outcome])
  const limits = Metrics.seriesByLabel(limitsReached, { server }, "limit", ["maxActions", "maxLocked"])
  return { ...series, outcomes, limits }
})

/** Creates a definition's counters at 0. */
export const startServerCounters = (name: string): Effect.Effect<void> => {
  const metrics = getServerMetrics(name)
  return startCounters(metrics, metrics.outcomes, metrics.limits)
}
