/**
 * How all measurements are added.
 */
import type * as Context from "effect/Context"
import * as Metric from "effect/Metric"
import { tryOr } from "../diagnostics/formatValue.ts"

/** Adds a measurement; whatever a registry throws is its own. */
export const recordMetricSync = <A>(metric: Metric.Metric<A, unknown>, value: A, context: Context.Context<never>): void =>
  tryOr(() => metric.updateUnsafe(value, context), undefined)

/**
 * A series of a metric, which is made anew for it: a metric remembers the name of the last series alone, and would compute it
 * again with every measurement where two take turns.
 */
export const series = <Input, State>(
  make: () => Metric.Metric<Input, State>,
  attributes: Metric.Metric.Attributes
): Metric.Metric<Input, State> => Metric.withAttributes(make(), attributes)

/** What makes a counter that only grows, for each `series` of it. */
export const counter = (name: string, description: string) => () =>
  Metric.counter(name, { description, incremental: true })
