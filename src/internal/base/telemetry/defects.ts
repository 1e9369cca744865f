/**
 * Reporting of internal errors, and containment of defects in application code. When background work fails unexpectedly
 * or a commit hook throws, the error is logged and counted, and the work continues. Work of the application that has
 * failed for good, such as a dead job, goes to Effect's `ErrorReporter`.
 */
import * as Cause from "effect/Cause"
import * as Clock from "effect/Clock"
import * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import * as ErrorReporter from "effect/ErrorReporter"
import * as Fiber from "effect/Fiber"
import { identity } from "effect/Function"
import * as Metric from "effect/Metric"
import { formatCause } from "../diagnostics/formatError.ts"
import { tryOr } from "../diagnostics/safeInspection.ts"
import { sanitizeText } from "../diagnostics/sanitize.ts"
import { catchIfPromise, notAnEffect } from "../diagnostics/unresolved.ts"
import { runForkClean } from "../platform/asyncContext.ts"
import { logError } from "./logging.ts"
import { counter, recordMetricSync, seriesByLabel } from "./metrics.ts"
import { telemetrySettings } from "./settings.ts"

const COMPONENTS = [
  "commit_hook",
  "consumer",
  "dashboard",
  "enqueue",
  "events",
  "expiry",
  "hosts",
  "jobs",
  "message",
  "projections",
  "replies",
  "subscriptions",
  "tasks"
] as const

/** The component in which an internal error occurred. It is the metric's `component` label, so keep the set small. */
export type InternalErrorSource = typeof COMPONENTS[number]

const internalErrors = seriesByLabel(
  counter(
    "effect_dgen_internal_errors_total",
    "Unexpected failures of background work, and exceptions thrown by commit hooks"
  ),
  {},
  "component",
  COMPONENTS
)

/**
 * Creates the counters among `metrics` at 0, and those of internal errors, which any component can have. A series that
 * begins at 1 shows no increase, so an alert would miss the first failure. Exceptions from the registry are ignored.
 */
export const startCounters = (...metrics: ReadonlyArray<Readonly<Record<string, unknown>>>): Effect.Effect<void> =>
  Effect.map(Effect.context<never>(), (context) => {
    for (const metric of [internalErrors, ...metrics].flatMap(Object.values)) {
      if (Metric.isMetric(metric) && metric.type === "Counter") tryOr(() => metric.valueUnsafe(context), undefined)
    }
  })

/** Updates a metric. Exceptions from the metric registry or its attributes are ignored. */
export const recordMetric = <A>(metric: Metric.Metric<A, unknown>, value: A): Effect.Effect<void> =>
  Effect.withFiber((fiber) => Effect.sync(() => recordMetricSync(metric, value, fiber.context)))

/** Logs an internal error and increments the internal error counter. */
export const reportInternalError = (
  component: InternalErrorSource,
  message: string,
  detail: unknown
): Effect.Effect<void> => Effect.andThen(recordMetric(internalErrors[component], 1), logError(message, detail))

/** Work that has failed, and that does not run again without an operator. */
export interface FinalFailure {
  readonly name:
    | "DeadJob"
    | "DroppedResult"
    | "SkippedOccurrence"
    | "DeadLetter"
    | "LostMessage"
    | "InvalidReply"
    | "CrashedAction"
    | "CrashedDeadLetterHandler"
    | "FailedWorkflow"
    | "WorkflowDefect"
    | "StoppedWorkflow"
    | "StoppedProjection"
    | "StoppedServer"
    | "FailedRecovery"
  readonly text: string
  readonly ids: Readonly<Record<string, string | number | undefined>>
  /** A `Cause`, or its text from `formatCause`. */
  readonly cause: string | Cause.Cause<unknown>
}

/** Whether `cause` has only declared errors with `ErrorReporter.ignore`. Such a failure is logged, but not reported. */
export const isIgnoredCause = (cause: Cause.Cause<unknown>, unwrap: (error: unknown) => unknown = identity): boolean =>
  Cause.hasFails(cause) && !Cause.hasDies(cause) &&
  cause.reasons.every((reason) =>
    reason._tag !== "Fail" || tryOr(() => [reason.error, unwrap(reason.error)].some(ErrorReporter.isIgnored), false)
  )

/**
 * Returns a new error for each failure, because a reporter skips an object that it has seen, and the jobs of a batch
 * share their error. It has the stack frames of the cause, by which an error tracker can group its reports.
 */
const toReportedError = ({ cause, ids, name, text }: FinalFailure): Error => {
  const detail = typeof cause === "string" ? sanitizeText(cause) : formatCause(cause)
  const lines = detail.split("\n")
  const message = sanitizeText(`${text}: ${lines[0]}`)
  return Object.assign(new Error(message, { cause: detail }), {
    name,
    stack: [`${name}: ${message}`, ...lines.filter((line) => /^\s+at /.test(line))].join("\n"),
    [ErrorReporter.severity]: "Error" as const,
    [ErrorReporter.attributes]: ids
  })
}

/** Passes a failure to each reporter separately, so that one that throws affects neither the others nor the caller. */
export const reportFinalFailure = Effect.fnUntraced(function*(failure: FinalFailure) {
  for (const reporter of yield* ErrorReporter.CurrentErrorReporters) {
    yield* ErrorReporter.report(Cause.die(toReportedError(failure))).pipe(
      Effect.provideService(ErrorReporter.CurrentErrorReporters, new Set([reporter])),
      Effect.catchCause((cause) => logError("an ErrorReporter threw an exception", cause))
    )
  }
})

/** Logs and reports a failure for which nothing is committed. */
export const logFinalFailure = (failure: FinalFailure): Effect.Effect<void> =>
  Effect.andThen(Effect.annotateLogs(logError(failure.text, failure.cause), failure.ids), reportFinalFailure(failure))

/** Reports a failure once the transaction attempt is durable, so an attempt that is retried or rolled back reports nothing. */
export const reportOnCommit = (
  tx: { readonly onCommit: Array<() => void> },
  failure: FinalFailure
): Effect.Effect<void> =>
  Effect.flatMap(
    ErrorReporter.CurrentErrorReporters,
    (reporters) =>
      reporters.size === 0 ? Effect.void : runOnCommit(tx, Effect.suspend(() => reportFinalFailure(failure)))
  )

/** Logs or reports once the transaction has committed, with the telemetry of the calling fiber. */
export const runOnCommit = (
  tx: { readonly onCommit: Array<() => void> },
  telemetry: Effect.Effect<void>
): Effect.Effect<void> =>
  Effect.map(Effect.context<never>(), (context) => {
    // The context can be that of a pure handler, whose scheduler and guards must not apply after the commit.
    const settings = telemetrySettings(context).set(Clock.Clock.key, Context.get(context, Clock.Clock))
    tx.onCommit.push(() => runForkClean(Context.makeUnsafe<never>(settings))(telemetry))
  })

/**
 * Runs an application effect in a child fiber. Untyped code can supply a value that is not an effect, which terminates
 * the fiber and bypasses all error handlers. Here only the child fiber terminates, and the caller sees an ordinary
 * failure.
 */
export const runInChildFiber = <A, E, R>(effect: Effect.Effect<A, E, R>): Effect.Effect<A, E, R> =>
  Effect.flatMap(
    Effect.forkChild(effect),
    (fiber) => Effect.flatten(Effect.onInterrupt(Fiber.await(fiber), () => Fiber.interrupt(fiber)))
  )

/**
 * Calls an application function and dies with a `TypeError` unless it returns an effect. Untyped code can return other
 * values, typically promises. Inspecting such a value can throw. If the fiber's run loop inspected it, the exception
 * would bypass all error handlers, so this function checks the value first. `wrap` converts that `TypeError`.
 */
export const suspendUserEffect = <A, E, R>(
  run: () => Effect.Effect<A, E, R>,
  wrap: (error: TypeError) => unknown = identity
): Effect.Effect<A, E, R> =>
  Effect.suspend(() => {
    const effect = run()
    return tryOr(() => Effect.isEffect(effect), false) ? effect : Effect.die(wrap(notAnEffect(effect)))
  })

/** Wraps the option `onProgress`, whose result is ignored. If it is `async`, a rejection is logged. */
export const guardProgress = <Args extends Array<unknown>>(onProgress: ((...args: Args) => void) | undefined) =>
  Effect.map(Effect.context<never>(), (context) => (...args: Args): void => {
    catchIfPromise(onProgress?.(...args), (reason) => runForkClean(context)(logError("onProgress has failed", reason)))
  })
