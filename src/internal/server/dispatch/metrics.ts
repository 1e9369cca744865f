/**
 * The metrics of servers, by server name; docs/GUIDE.md lists them with their units.
 */
import type * as Context from "effect/Context"
import * as Metric from "effect/Metric"
import type { BackendError } from "../../../BackendError.ts"
import * as Metrics from "../../telemetry/metrics.ts"

/** What is measured: a server, with the context that it was started in. */
interface MetricSource {
  readonly context: Context.Context<never>
  readonly metrics: ServerMetrics
}

/** Adds a measurement of a server. */
export const record = (server: MetricSource, metric: Metric.Metric<number, unknown>, value: number): void =>
  Metrics.recordMetricSync(metric, value, server.context)

/** Counts a transaction that runs again. */
export const recordRetry = (server: MetricSource, error: BackendError): void => {
  record(server, server.metrics.retries, 1)
  if (error.reason._tag === "Conflict") record(server, server.metrics.conflicts, 1)
}

const messages = Metrics.counter(
  "effect_dgen_messages",
  "Messages that were handled, by outcome: reply, noReply, error, stop, lock, crash; void and repeated: dropped for their timer or key"
)

const retries = Metrics.counter("effect_dgen_retries", "Transactions that ran again, for any reason")

const conflicts = Metrics.counter("effect_dgen_conflicts", "Transactions that ran again because of a conflict")

const deadLetters = Metrics.counter("effect_dgen_dead_letters", "Messages that became dead letters")

const consumersEnded = Metrics.counter("effect_dgen_consumers_ended", "Consumers whose restart schedule ended")

const batchSize = () =>
  Metric.histogram("effect_dgen_batch_size", {
    description: "Messages a committed batch",
    boundaries: Metric.boundariesFromIterable([1, 2, 5, 10, 20, 50, 100, 200, 500, 1000])
  })

const handlerMillis = () =>
  Metric.histogram("effect_dgen_handler_millis", {
    description: "Milliseconds that one run of a handler took",
    boundaries: Metric.boundariesFromIterable([0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10, 25, 50, 100, 250, 1000])
  })

/** The metrics of one server. */
export interface ServerMetrics {
  readonly outcome: (outcome: string) => Metric.Counter<number>
  readonly retries: Metric.Counter<number>
  readonly conflicts: Metric.Counter<number>
  readonly deadLetters: Metric.Counter<number>
  readonly consumersEnded: Metric.Counter<number>
  readonly batchSize: Metric.Histogram<number>
  readonly handlerMillis: Metric.Histogram<number>
}

const metricsByName = new Map<string, ServerMetrics>()

/** The metrics of a server's name: made once, since names are few and servers many. */
export const getServerMetrics = (server: string): ServerMetrics => {
  let metrics = metricsByName.get(server)
  if (metrics === undefined) {
    const attributes = { server }
    const outcomes = new Map<string, Metric.Counter<number>>()
    metrics = {
      outcome: (outcome) => {
        let counter = outcomes.get(outcome)
        if (counter === undefined) {
          counter = Metrics.series(messages, { server, outcome })
          outcomes.set(outcome, counter)
        }
        return counter
      },
      retries: Metrics.series(retries, attributes),
      conflicts: Metrics.series(conflicts, attributes),
      deadLetters: Metrics.series(deadLetters, attributes),
      consumersEnded: Metrics.series(consumersEnded, attributes),
      batchSize: Metrics.series(batchSize, attributes),
      handlerMillis: Metrics.series(handlerMillis, attributes)
    }
    metricsByName.set(server, metrics)
  }
  return metrics
}
