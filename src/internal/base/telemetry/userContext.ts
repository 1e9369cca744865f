/**
 * The context in which application code runs. Its loggers and tracer are guarded, so that their exceptions cannot fail
 * the code that they observe.
 */
import * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import * as Logger from "effect/Logger"
import * as References from "effect/References"
import * as Tracer from "effect/Tracer"
import { guardedLoggers } from "./logging.ts"
import { guardedTracer } from "./tracing.ts"

/** Returns the context with guarded loggers and a guarded tracer. */
export const guardContext = <R>(context: Context.Context<R>): Context.Context<R> =>
  guardReference(guardReference(context, Logger.CurrentLoggers, guardedLoggers), Tracer.Tracer, guardedTracer)

const guardReference = <R, A>(
  context: Context.Context<R>,
  reference: Context.Reference<A>,
  guard: (original: A) => A
) => {
  const original = Context.get(context, reference)
  const wrapped = guard(original)
  return wrapped === original ? context : Context.add(context, reference, wrapped)
}

/**
 * Captures a layer's context for handlers that run later. Guards the loggers and tracer, and removes the current span.
 */
export const captureContext = <R>(context: Context.Context<R>): Context.Context<R> => {
  const services = new Map<string, unknown>(context.mapUnsafe)
  services.delete(Tracer.ParentSpan.key)
  const loggers = services.get(Logger.CurrentLoggers.key)
  if (loggers !== undefined) services.set(Logger.CurrentLoggers.key, guardedLoggers(loggers as never))
  const tracer = services.get(Tracer.Tracer.key)
  if (tracer !== undefined) services.set(Tracer.Tracer.key, guardedTracer(tracer as never))
  return Context.makeUnsafe<R>(services)
}

/**
 * Runs a handler with a captured context. Log annotations are merged, and those of the current fiber take precedence.
 */
export const withCapturedContext = <A, E, R>(
  effect: Effect.Effect<A, E, R>,
  services: Context.Context<R>
): Effect.Effect<A, E> =>
  Effect.updateContext(
    effect,
    (context: Context.Context<never>) =>
      Context.add(Context.merge(context, services), References.CurrentLogAnnotations, {
        ...Context.get(services, References.CurrentLogAnnotations),
        ...Context.get(context, References.CurrentLogAnnotations)
      })
  )
