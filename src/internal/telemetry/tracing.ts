/**
 * Spans where somebody looks: the tracer that Effect has of its own shows its spans to nobody, and a span costs as much as
 * a small transaction, so without another tracer there are none.
 *
 * Tracers are code of their users: one that throws loses its span, and nothing else.
 */
import * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import * as Tracer from "effect/Tracer"
import { tryOr } from "../diagnostics/formatValue.ts"

const defaultTracer = Context.get(Context.empty(), Tracer.Tracer)

/** Whether there is a tracer that takes spans. */
export const isTraced = (context: Context.Context<never>): boolean => Context.get(context, Tracer.Tracer) !== defaultTracer

/**
 * Wraps an effect in a span, if there is a tracer that takes it, and tells `began` of the span. What runs in it has the
 * tracer under the same guard.
 */
export const traced = <A, E>(
  effect: Effect.Effect<A, E>,
  name: string,
  options: () => Omit<Tracer.SpanOptions, "captureStackTrace">,
  onStart?: (span: Tracer.Span) => void
): Effect.Effect<A, E> =>
  Effect.withFiber((fiber) => {
    const tracer = fiber.getRef(Tracer.Tracer)
    return tracer === defaultTracer ? effect : Effect.provideService(
      Effect.useSpan(name, options(), (span) => {
        onStart?.(span)
        return Effect.withParentSpan(effect, span, { captureStackTrace: false })
      }),
      Tracer.Tracer,
      guardedTracer(tracer)
    )
  })

/** A span under another one, where that is known: its place says more than that of the fiber that runs it. */
export const parentOption = (span: Tracer.AnySpan | undefined): Pick<Tracer.SpanOptions, "parent"> =>
  span === undefined ? {} : { parent: span }

const guardedCache = new WeakMap<Tracer.Tracer, Tracer.Tracer>()

/** The same tracer, whose spans cannot fail what runs in them. */
export const guardedTracer = (tracer: Tracer.Tracer): Tracer.Tracer => {
  if (tracer === defaultTracer) return tracer
  let guarded = guardedCache.get(tracer)
  if (guarded === undefined) {
    guarded = Tracer.make({
      span: (options) => tryOr(() => guardedSpan(tracer.span(options)), undefined) ?? new Tracer.NativeSpan(options),
      context: tracer.context
    })
    guardedCache.set(tracer, guarded)
    guardedCache.set(guarded, guarded)
  }
  return guarded
}

const GUARDED_METHODS: ReadonlySet<PropertyKey> = new Set(["end", "attribute", "event", "addLinks"])

/** The span itself for whoever knows its class; what it throws when it is read, or when Effect calls it, is guarded. */
const guardedSpan = (span: Tracer.Span): Tracer.Span =>
  new Proxy(span, {
    get: (target, key) => {
      const value: unknown = tryOr(() => Reflect.get(target, key, target), undefined)
      if (typeof value !== "function" || !GUARDED_METHODS.has(key)) return value
      return (...args: ReadonlyArray<unknown>) => tryOr(() => Reflect.apply(value, target, args), undefined)
    }
  })
