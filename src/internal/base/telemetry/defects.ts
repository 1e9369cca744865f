/**
 * Reporting of internal errors, and containment of defects in application code. When background work fails unexpectedly
 * or a commit hook throws, the error is logged and counted, and the work continues.
 */
import * as Effect from "effect/Effect"
import * as Fiber from "effect/Fiber"
import { identity } from "effect/Function"
import * as Metric from "effect/Metric"
import { tryOr } from "../diagnostics/formatValue.ts"
import { logError } from "./logging.ts"
import { recordMetricSync } from "./metrics.ts"

const counter = Metric.counter("effect_dgen_internal_errors", {
  description: "Unexpected failures of background work, and exceptions thrown by commit hooks",
  incremental: true
})

/** The component in which an internal error occurred. It is the metric's `component` label, so keep the set small. */
export type InternalErrorSource =
  | "commit_hook"
  | "consumer"
  | "dashboard"
  | "enqueue"
  | "events"
  | "expiry"
  | "hosts"
  | "jobs"
  | "message"
  | "projections"
  | "replies"
  | "subscriptions"
  | "tasks"

/** Updates a metric. Exceptions from the metric registry or its attributes are ignored. */
export const recordMetric = <A>(metric: Metric.Metric<A, unknown>, value: A): Effect.Effect<void> =>
  Effect.withFiber((fiber) => Effect.sync(() => recordMetricSync(metric, value, fiber.context)))

/** Logs an internal error and increments the internal error counter. */
export const reportInternalError = (
  component: InternalErrorSource,
  message: string,
  detail: unknown
): Effect.Effect<void> =>
  Effect.andThen(recordMetric(Metric.withAttributes(counter, { component }), 1), logError(message, detail))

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
    return tryOr(() => Effect.isEffect(effect), false)
      ? effect
      : Effect.die(
        wrap(
          new TypeError(
            "a handler must return an Effect. Wrap a promise with Effect.promise, except in a transaction or a workflow's function"
          )
        )
      )
  })
