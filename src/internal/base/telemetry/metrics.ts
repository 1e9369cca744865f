/**
 * Helpers for defining and updating metrics. They keep an update cheap, keep its exceptions from failing the measured
 * work, and bound the number of label values.
 */
import type * as Context from "effect/Context"
import * as Metric from "effect/Metric"
import * as Record from "effect/Record"
import { tryOr } from "../diagnostics/safeInspection.ts"
import { prefixOf } from "../diagnostics/sanitize.ts"

/** Updates a metric synchronously. Exceptions from the metric registry are ignored. */
export const recordMetricSync = <A>(
  metric: Metric.Metric<A, unknown>,
  value: A,
  context: Context.Context<never>
): void => tryOr(() => metric.updateUnsafe(value, context), undefined)

/**
 * Creates one labelled series from its own `Metric` instance. An instance caches only the key of its most recent
 * series, so two series that share an instance would recompute the key on every update.
 */
export const series = <Input, State>(
  make: () => Metric.Metric<Input, State>,
  attributes: Metric.Metric.Attributes
): Metric.Metric<Input, State> => Metric.withAttributes(make(), attributes)

/** Returns a factory of a monotonic counter, for use with `series`. Prometheus expects the suffix. */
export const counter = (name: `${string}_total`, description: string) => () =>
  Metric.counter(name, { description, incremental: true })

/** Returns a factory of a histogram, for use with `series`. */
export const histogram = (name: string, description: string, boundaries: ReadonlyArray<number>) => () =>
  Metric.histogram(name, { description, boundaries: Metric.boundariesFromIterable(boundaries) })

/** Returns a factory of a gauge, for use with `series`. */
export const gauge = (name: string, description: string) => () => Metric.gauge(name, { description })

export type AllSeries<Factories extends Record<string, () => unknown>> = {
  readonly [K in keyof Factories]: ReturnType<Factories[K]>
}

/** Creates the series with the same attributes of each metric in a record. */
export const allSeries = <Factories extends Record<string, () => Metric.Metric<any, any>>>(
  factories: Factories,
  attributes: Metric.Metric.Attributes
) => Record.map(factories, (make) => series(make, attributes)) as AllSeries<Factories>

/** Creates a series for each value of a bounded label. */
export const seriesByLabel = <Input, State, Value extends string>(
  make: () => Metric.Metric<Input, State>,
  labels: Labels,
  label: string,
  values: ReadonlyArray<Value>
) =>
  Object.fromEntries(values.map((value) => [value, series(make, { ...labels, [label]: value })])) as Record<
    Value,
    Metric.Metric<Input, State>
  >

export type Labels = Readonly<Record<string, string>>

/** Maximum number of distinct values of one label per process, and their maximum length in characters. */
const MAX_LABELS = 100
const MAX_LABEL_LENGTH = 100

/**
 * Returns a function that finds the metrics for a value, such as a job type. Once there are `MAX_LABELS` values,
 * further ones share `overflowLabels`, which limits the cardinality.
 */
export const byLabel = <Value, Metrics>(
  make: (labels: Labels) => Metrics,
  overflowLabels: Labels,
  toKey: (value: Value) => string,
  toLabels: (value: Value) => Labels
): (value: Value) => Metrics => {
  const cache = new Map<string, Metrics>()
  const overflow = make(overflowLabels)
  return (value) => {
    const key = toKey(value)
    let metrics = cache.get(key)
    if (metrics === undefined && cache.size < MAX_LABELS) {
      metrics = make(Record.map(toLabels(value), (label) => prefixOf(label, MAX_LABEL_LENGTH)))
      cache.set(key, metrics)
    }
    return metrics ?? overflow
  }
}
