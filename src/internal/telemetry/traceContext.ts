/**
 * The span that something was sent in, kept with it: so that a tracer can show what happens to it later, in whatever
 * process, beside where it came from.
 */
import * as Context from "effect/Context"
import * as Tracer from "effect/Tracer"
import { tryOr } from "../diagnostics/formatValue.ts"

/** A span as the store holds it. */
export interface TraceContext {
  readonly traceId: string
  readonly spanId: string
  readonly sampled: boolean
}

/** Twice as long as the names of any tracer in use. */
const MAX_ID_CHARS = 64

/** A span of a tracer whose names cannot be kept is none. */
const toTraceContext = ({ sampled, spanId, traceId }: Tracer.AnySpan): TraceContext | undefined =>
  [traceId, spanId].every((id) => typeof id === "string" && id.length <= MAX_ID_CHARS && id.isWellFormed())
    ? { traceId, spanId, sampled: sampled === true }
    : undefined

/** A span as it is kept. */
export const spanTraceContext = (span: Tracer.AnySpan): TraceContext | undefined => tryOr(() => toTraceContext(span), undefined)

/** The span that a fiber with this context is in. */
export const currentTraceContext = (context: Context.Context<never>): TraceContext | undefined => {
  const span = Context.getOrUndefined(context as Context.Context<Tracer.ParentSpan>, Tracer.ParentSpan)
  return span && spanTraceContext(span)
}

/** A trace as plain data. */
export const encodeTraceContext = ({ sampled, spanId, traceId }: TraceContext): ReadonlyArray<unknown> => [traceId, spanId, sampled]

/** A trace is for looking: one that cannot be read is none. */
export const decodeTraceContext = (trace: unknown): TraceContext | undefined => {
  if (!Array.isArray(trace)) return undefined
  const [traceId, spanId, sampled] = trace as Array<unknown>
  return typeof traceId === "string" && typeof spanId === "string"
    ? { traceId, spanId, sampled: sampled === true }
    : undefined
}
