/**
 * What code of users is run with: their loggers and their tracer under guard, so that one that throws fails nothing of
 * what it looks at.
 */
import * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import * as Logger from "effect/Logger"
import * as References from "effect/References"
import * as Tracer from "effect/Tracer"
import { guardedLoggers } from "./logging.ts"
import { guardedTracer } from "./tracing.ts"

/** The context of a fiber that runs code of users. */
export const guardContext = <R>(context: Context.Context<R>): Context.Context<R> =>
  guardReference(guardReference(context, Logger.CurrentLoggers, guardedLoggers), Tracer.Tracer, guardedTracer)

const guardReference = <R, A>(context: Context.Context<R>, reference: Context.Reference<A>, guard: (original: A) => A) => {
  const original = Context.get(context, reference)
  const wrapped = guard(original)
  return wrapped === original ? context : Context.add(context, reference, wrapped)
}

/** Runs code of users in such a context. */
export const withGuardedContext = <A, E, R>(effect: Effect.Effect<A, E, R>): Effect.Effect<A, E, R> =>
  Effect.updateContext(effect, (context: Context.Context<R>) => guardContext(context))

/** The context that a layer was built in, for handlers that run later: under guard, and without the span of the building. */
export const captureContext = <R>(context: Context.Context<R>): Context.Context<R> => {
  const services = new Map<string, unknown>(context.mapUnsafe)
  services.delete(Tracer.ParentSpan.key)
  const loggers = services.get(Logger.CurrentLoggers.key)
  if (loggers !== undefined) services.set(Logger.CurrentLoggers.key, guardedLoggers(loggers as never))
  const tracer = services.get(Tracer.Tracer.key)
  if (tracer !== undefined) services.set(Tracer.Tracer.key, guardedTracer(tracer as never))
  return Context.makeUnsafe<R>(services)
}

/** Runs a handler with what was captured. Its lines say what both contexts say; of the same name, what the run says. */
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
