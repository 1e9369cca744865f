/**
 * The trace context that is stored with a message or job. It links later processing, in any process, to the sender's
 * span.
 */
import * as Context from "effect/Context"
import * as Tracer from "effect/Tracer"
import { tryOr } from "../diagnostics/safeInspection.ts"

/** The stored identity of a span. */
export interface TraceContext {
  readonly traceId: string
  readonly spanId: string
  readonly sampled: boolean
}

/** Maximum length of a trace id or span id: twice the length that common tracers use. */
const MAX_ID_CHARS = 64

/** Returns `undefined` if the span's ids cannot be stored. */
const toTraceContext = ({ sampled, spanId, traceId }: Tracer.AnySpan): TraceContext | undefined =>
  [traceId, spanId].every((id) => typeof id === "string" && id.length <= MAX_ID_CHARS && id.isWellFormed())
    ? { traceId, spanId, sampled: sampled === true }
    : undefined

/** Returns the trace context of a span, or `undefined` if its ids are invalid or reading them throws. */
export const spanTraceContext = (span: Tracer.AnySpan): TraceContext | undefined =>
  tryOr(() => toTraceContext(span), undefined)

/** Returns the trace context of the current span in `context`, if there is one. */
export const currentTraceContext = (context: Context.Context<never>): TraceContext | undefined => {
  const span = Context.getOrUndefined(context as Context.Context<Tracer.ParentSpan>, Tracer.ParentSpan)
  return span && spanTraceContext(span)
}

export const encodeTraceContext = (
  { sampled, spanId, traceId }: TraceContext
): ReadonlyArray<unknown> => [traceId, spanId, sampled]

/**
 * Decodes a stored trace context. Tracing is only diagnostic, so invalid data yields `undefined` instead of an error.
 */
export const decodeTraceContext = (trace: unknown): TraceContext | undefined => {
  if (!Array.isArray(trace)) return undefined
  const [traceId, spanId, sampled] = trace as Array<unknown>
  return typeof traceId === "string" && typeof spanId === "string"
    ? { traceId, spanId, sampled: sampled === true }
    : undefined
}
