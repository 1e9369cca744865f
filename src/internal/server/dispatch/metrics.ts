/**
 * The metrics of servers, by server name; docs/GUIDE.md lists them with their units.
 */
import type * as Context from "effect/Context"
import * as Metric from "effect/Metric"
import type { BackendError } from "../../../BackendError.ts"
import * as measuring from "../../telemetry/metrics.ts"

/** What is measured: a server, with the context that it was started in. */
interface Measured {
  readonly context: Context.Context<never>
  readonly metrics: ServerMetrics
}

/** Adds a measurement of a server. */
export const record = (server: Measured, metric: Metric.Metric<number, unknown>, value: number): void =>
  measuring.recordMetricSync(metric, value, server.context)

/** Counts a transaction that runs again. */
export const retried = (server: Measured, error: BackendError): void => {
  record(server, server.metrics.retries, 1)
  if (error.reason._tag === "Conflict") record(server, server.metrics.conflicts, 1)
}

const messages = measuring.counter(
  "effect_dgen_messages",
  "Messages that were handled, by outcome: reply, noReply, error, stop, lock, crash; void and repeated: dropped for their timer or key"
)

const retries = measuring.counter("effect_dgen_retries", "Transactions that ran again, for any reason")

const conflicts = measuring.counter("effect_dgen_conflicts", "Transactions that ran again because of a conflict")

const deadLetters = measuring.counter("effect_dgen_dead_letters", "Messages that became dead letters")

const ended = measuring.counter("effect_dgen_consumers_ended", "Consumers whose restart schedule ended")

const batchSize = () =>
  Metric.histogram("effect_dgen_batch_size", {
    description: "Messages a committed batch",
    boundaries: Metric.boundariesFromIterable([1, 2, 5, 10, 20, 50, 100, 200, 500, 1000])
  })

const callbackMillis = () =>
  Metric.histogram("effect_dgen_callback_millis", {
    description: "Milliseconds that one run of a handler took",
    boundaries: Metric.boundariesFromIterable([0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10, 25, 50, 100, 250, 1000])
  })

/** The metrics of one server. */
export interface ServerMetrics {
  readonly outcome: (outcome: string) => Metric.Counter<number>
  readonly retries: Metric.Counter<number>
  readonly conflicts: Metric.Counter<number>
  readonly deadLetters: Metric.Counter<number>
  readonly ended: Metric.Counter<number>
  readonly batchSize: Metric.Histogram<number>
  readonly callbackMillis: Metric.Histogram<number>
}

const known = new Map<string, ServerMetrics>()

/** The metrics of a server's name: made once, since names are few and servers many. */
export const metricsOf = (server: string): ServerMetrics => {
  let metrics = known.get(server)
  if (metrics === undefined) {
    const attributes = { server }
    const outcomes = new Map<string, Metric.Counter<number>>()
    metrics = {
      outcome: (outcome) => {
        let counter = outcomes.get(outcome)
        if (counter === undefined) {
          counter = measuring.series(messages, { server, outcome })
          outcomes.set(outcome, counter)
        }
        return counter
      },
      retries: measuring.series(retries, attributes),
      conflicts: measuring.series(conflicts, attributes),
      deadLetters: measuring.series(deadLetters, attributes),
      ended: measuring.series(ended, attributes),
      batchSize: measuring.series(batchSize, attributes),
      callbackMillis: measuring.series(callbackMillis, attributes)
    }
    known.set(server, metrics)
  }
  return metrics
}
