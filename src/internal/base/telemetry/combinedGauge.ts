/**
 * A gauge whose series have several sources, such as the servers of a definition or the workers of several tenants. With a
 * plain gauge, an idle source would overwrite the value of a busy one. The values are combined when metrics are collected.
 *
 * Owner: a series lives as long as its registry. A source must set its value to 0 when it stops.
 */
import * as Clock from "effect/Clock"
import * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import { memoize } from "effect/Function"
import * as Metric from "effect/Metric"
import type * as Scope from "effect/Scope"
import { getOrCreate } from "../collections/getOrCreate.ts"
import { tryOr } from "../diagnostics/safeInspection.ts"
import type { Labels } from "./metrics.ts"

/** A function is called at each collection. */
type Value = number | (() => number)

/**
 * What a source measures: a store, and the key of something in it. Of the sources that measure the same subject, only
 * the latest counts.
 */
type Subject = readonly [store: object, key: string]

/** The readings that are not 0, by source, from the earliest to the latest. */
type Series = Map<object, { readonly value: Value; readonly subject: Subject | undefined }>

export class CombinedGauge {
  readonly #gauge: Metric.Gauge<number>
  readonly #operation: "sum" | "max"
  /** The attributes that the application provides are part of a series' identity. */
  readonly #seriesIn = memoize((_registry: object) => new Map<string, Series>())
  readonly #seriesOfSource = new WeakMap<object, Series>()

  constructor(name: string, description: string, operation: "sum" | "max") {
    this.#gauge = Metric.gauge(name, { description })
    this.#operation = operation
  }

  /** Replaces the value of a source, which always has the same labels. Exceptions from the registry are ignored. */
  set(source: { readonly context: Context.Context<never> }, labels: Labels, value: Value, subject?: Subject): void {
    const register = () => tryOr(() => this.#register(source.context, labels), undefined) ?? new Map()
    const series = getOrCreate(this.#seriesOfSource, source, register)
    series.delete(source)
    if (value !== 0) series.set(source, { value, subject })
  }

  /** Adds a source until the scope closes. `read` is called at each collection. */
  report(labels: Labels, read: () => number): Effect.Effect<void, never, Scope.Scope> {
    return Effect.withFiber(({ context }) => {
      const source = { context }
      return Effect.acquireRelease(
        Effect.sync(() => this.set(source, labels, read)),
        () => Effect.sync(() => this.set(source, labels, 0))
      )
    })
  }

  #register(context: Context.Context<never>, labels: Labels): Series {
    const all = this.#seriesIn(Context.get(context, Metric.MetricRegistry))
    const key = JSON.stringify([labels, Context.get(context, Metric.CurrentMetricAttributes)])
    if (all.has(key)) return all.get(key)!
    const series: Series = new Map()
    all.set(key, series)
    Metric.registerUnsafe(Metric.withAttributes(this.#gauge, labels), context, this.#makeHooks(series))
    return series
  }

  #makeHooks(series: Series) {
    return { get: () => ({ value: this.#combine(series) }), update: () => {}, modify: () => {} }
  }

  #combine(series: Series): number {
    const countedIn = memoize((_store: object) => new Set<string>())
    let result = 0
    for (const { subject, value } of [...series.values()].reverse()) {
      if (subject !== undefined) {
        const [store, key] = subject
        if (countedIn(store).has(key)) continue
        countedIn(store).add(key)
      }
      const number = typeof value === "number" ? value : value()
      result = this.#operation === "sum" ? result + number : Math.max(result, number)
    }
    return result
  }
}

/** Returns an age that grows with the clock until it is replaced, so that a source that hangs does not look healthy. */
export const ageSince = (context: Context.Context<never>, sinceMillis: number): () => number => {
  const clock = Context.get(context, Clock.Clock)
  return () => Math.max(0, clock.currentTimeMillisUnsafe() - sinceMillis)
}
