/**
 * Creates spans only if the application has installed a tracer. Effect's default tracer exports nothing, and a span
 * costs as much as a small transaction.
 *
 * Tracers are application code. If a tracer throws, only that span is lost.
 */
import type * as Cause from "effect/Cause"
import * as Clock from "effect/Clock"
import * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import * as Exit from "effect/Exit"
import { memoizeIdempotent } from "effect/Function"
import * as References from "effect/References"
import * as Tracer from "effect/Tracer"
import { sanitizeCause, withMessages } from "../diagnostics/formatError.ts"
import { tryOr } from "../diagnostics/safeInspection.ts"
import { defaultTracer } from "../platform/effectInternals.ts"
import { withoutAsyncGuard } from "../runtime/asyncGuard.ts"
import type { TraceContext } from "./traceContext.ts"

/** Returns whether the application has installed a tracer. */
export const isTraced = (context: Context.Context<never>): boolean =>
  withoutAsyncGuard(Context.get(context, Tracer.Tracer)) !== defaultTracer

export interface SpanDescription extends Omit<Tracer.SpanOptions, "captureStackTrace"> {
  /**
   * An operation and its subject, such as `call Cart.Add`, as in OpenTelemetry's conventions for messaging. Tools group
   * spans by name, so it must contain no tuid, id or key.
   */
  readonly name: string
}

/**
 * Runs `effect` in a span if a tracer is installed, and passes the span to `onStart`. Without a tracer, `describe` is not
 * called. Exceptions from the tracer cannot fail the effect (see `guardedTracer`).
 */
export const traced = <A, E>(
  effect: Effect.Effect<A, E>,
  describe: () => SpanDescription,
  onStart?: (span: Tracer.Span) => void
): Effect.Effect<A, E> =>
  Effect.withFiber((fiber) => {
    const tracer = withoutAsyncGuard(fiber.getRef(Tracer.Tracer))
    if (tracer === defaultTracer) return effect
    const { name, ...options } = describe()
    return Effect.provideService(
      Effect.useSpan(name, options, (span) => {
        onStart?.(span)
        return Effect.withParentSpan(effect, span, { captureStackTrace: false })
      }),
      Tracer.Tracer,
      guardedTracer(tracer)
    )
  })

/**
 * Ends the current span with `cause`, whatever the result of its effect will be. Effect does not end a span a second time.
 * The span gets the same sanitized copy of `cause` as a logger would.
 */
export const endCurrentSpan = (cause: Cause.Cause<unknown>): Effect.Effect<void> =>
  Effect.map(Effect.context<never>(), (context) => {
    const span = Context.getOrUndefined(context, Tracer.ParentSpan)
    if (span?._tag !== "Span" || !isTraced(context)) return
    const isTimed = Context.get(context, References.TracerTimingEnabled)
    const nanos = isTimed ? Context.get(context, Clock.Clock).currentTimeNanosUnsafe() : 0n
    span.end(nanos, Exit.failCause(sanitizeCause(cause)))
  })

/**
 * Returns span options that set `span` as the parent, in place of the fiber's current span. They are empty if `span` is
 * undefined.
 */
export const parentOption = (span: Tracer.AnySpan | undefined): Pick<Tracer.SpanOptions, "parent"> =>
  span === undefined ? {} : { parent: span }

/** Returns span options that start a new trace, with a link to the span that has caused the work. */
export const linkedRoot = (cause: TraceContext | undefined): Pick<Tracer.SpanOptions, "root" | "links"> => ({
  root: true,
  links: cause === undefined ? [] : [{ span: Tracer.externalSpan(cause), attributes: {} }]
})

const MESSAGE_ID = "messaging.message.id"

/** Returns span options that follow OpenTelemetry's conventions for messaging, which the queue views of vendors need. */
export const messagingOptions = (
  operation: "send" | "process",
  destination: string,
  messageId: string | undefined,
  attributes: Record<string, unknown>
): Pick<Tracer.SpanOptions, "kind" | "attributes"> => ({
  kind: operation === "send" ? "producer" : "consumer",
  attributes: {
    ...attributes,
    "messaging.system": "effect-dgen",
    "messaging.destination.name": destination,
    "messaging.operation.name": operation,
    "messaging.operation.type": operation,
    ...messageId !== undefined && { [MESSAGE_ID]: messageId }
  }
})

/** Adds the id of a message to the span in which it is sent, which must be the current one. Returns the id. */
export const traceMessageId = (context: Context.Context<never>, id: string): string => {
  const span = Context.getOrUndefined(context, Tracer.ParentSpan)
  if (span?._tag === "Span" && span.kind === "producer" && isTraced(context)) span.attribute(MESSAGE_ID, id)
  return id
}

/** Returns a wrapper of the tracer whose exceptions cannot fail the traced effect. */
export const guardedTracer = memoizeIdempotent((tracer: Tracer.Tracer): Tracer.Tracer =>
  tracer === defaultTracer ? tracer : Tracer.make({
    span: (options) => tryOr(() => guardedSpan(tracer.span(options)), undefined) ?? new Tracer.NativeSpan(options),
    context: tracer.context
  })
)

const GUARDED_METHODS: ReadonlySet<PropertyKey> = new Set(["attribute", "event", "addLinks"])

/**
 * Suppresses exceptions from a span's getters and from the methods that Effect calls. A proxy preserves the span's
 * class.
 */
const guardedSpan = (span: Tracer.Span): Tracer.Span =>
  new Proxy(span, {
    get: (target, key) => {
      if (key === "end") {
        return (...[time, exit]: Parameters<Tracer.Span["end"]>) =>
          tryOr(() => target.end(time, withMessages(exit, "all")), undefined)
      }
      const value: unknown = tryOr(() => Reflect.get(target, key, target), undefined)
      if (typeof value !== "function" || !GUARDED_METHODS.has(key)) return value
      return (...args: ReadonlyArray<unknown>) => tryOr(() => Reflect.apply(value, target, args), undefined)
    }
  })
