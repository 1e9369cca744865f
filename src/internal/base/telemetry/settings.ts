/**
 * The references with which an application directs and configures its metrics, spans and logs. Handlers and background
 * work do not run in their caller's context. These settings are copied into theirs, so that their telemetry still goes
 * where the application wants it.
 */
import * as Console from "effect/Console"
import * as Context from "effect/Context"
import * as ErrorReporter from "effect/ErrorReporter"
import { memoize } from "effect/Function"
import * as Logger from "effect/Logger"
import * as Metric from "effect/Metric"
import * as References from "effect/References"
import * as Tracer from "effect/Tracer"
import { withoutAsyncGuard } from "../runtime/asyncGuard.ts"

const SETTINGS: ReadonlyArray<Context.Reference<any>> = [
  Metric.MetricRegistry,
  Metric.CurrentMetricAttributes,
  Metric.FiberRuntimeMetrics,
  Tracer.Tracer,
  Tracer.CurrentTraceLevel,
  Tracer.MinimumTraceLevel,
  References.TracerEnabled,
  References.TracerTimingEnabled,
  References.TracerSpanAnnotations,
  References.TracerSpanLinks,
  Logger.CurrentLoggers,
  References.CurrentLogAnnotations,
  References.CurrentLogLevel,
  References.CurrentLogSpans,
  References.MinimumLogLevel,
  References.UnhandledLogLevel,
  References.LogToStderr,
  Console.Console,
  ErrorReporter.CurrentErrorReporters
]

/** Returns the settings that were provided, by key. It runs for each handler, and `Context.pick` would copy the context. */
export const telemetrySettings = (context: Context.Context<never>): Map<string, unknown> => {
  const settings = new Map<string, unknown>()
  for (const reference of SETTINGS) {
    const value = Context.getOrUndefined(context, reference)
    if (value !== undefined) settings.set(reference.key, value)
  }
  // In a handler or in a transaction's body, the tracer is a guard, which must not follow the settings to other work.
  if (settings.has(Tracer.Tracer.key)) {
    settings.set(Tracer.Tracer.key, withoutAsyncGuard(Context.get(context, Tracer.Tracer)))
  }
  return settings
}

const providedIn = memoize((context: Context.Context<never>) =>
  SETTINGS.filter((reference) => Context.getOrUndefined(context, reference) !== undefined)
)

/** Adds the settings that `context` lacks from `defaults`, which is a long-lived context. */
export const withDefaultTelemetry = (
  context: Context.Context<never>,
  defaults: Context.Context<never>
): Context.Context<never> => {
  let result = context
  for (const reference of providedIn(defaults)) {
    if (Context.getOrUndefined(context, reference) !== undefined) continue
    result = Context.add(result, reference, Context.get(defaults, reference))
  }
  return result
}
