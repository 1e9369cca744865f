/**
 * Appends the messages that a batch has handled to the server's history, in which an operator can see the latest
 * messages and their outcomes. The definition's `history` is the number of entries to keep, and 0 keeps none.
 */
import * as Effect from "effect/Effect"
import { getMask } from "../../../base/redaction/deriveMask.ts"
import { currentTraceContext, spanTraceContext } from "../../../base/telemetry/traceContext.ts"
import { preciseMonotonicMillis } from "../../../base/time/clock.ts"
import { traceToStore } from "../../../store/transaction/guards/strictMode.ts"
import { appendHistory, clearHistory, type NewEntry, resizeAndAppend } from "../../features/history/storage.ts"
import type { AppliedMessage, Batch } from "./model.ts"

/** Records a batch, after its state has been written. Also applies a change of the definition's `history`. */
export const recordHistory = (batch: Batch): Effect.Effect<void> => {
  const { applied, loaded, server: { definition: { history }, keys }, source, tx } = batch
  const isResized = (loaded.header.historyLength ?? 0) !== history
  if (!isResized && history === 0) return Effect.void
  // A `callTx` that only reads leaves the change to a writer.
  if (isResized && source.kind === "transaction" && !tx.hasWrites) return Effect.void
  const entries = applied.flatMap((message) => toEntry(batch, message) ?? [])
  return isResized ? resizeAndAppend(tx, keys, history, entries) : appendHistory(tx, keys, history, entries)
}

/** Deletes the stored history of a server that has terminated, even if this version of the definition keeps none. */
export const deleteHistory = ({ loaded, server, tx }: Batch): void => {
  if (loaded.header.historyLength !== undefined) clearHistory(tx, server.keys)
}

/**
 * Returns the trace in a message's envelope, or else that of its handler, or else that of its sender in this process.
 * The handler of a timer has its own trace.
 */
const traceOf = ({ invoker, source }: Batch, { delivery, handled }: AppliedMessage) => {
  if (delivery.input.trace !== undefined && delivery.input.timer === undefined) return delivery.input.trace
  const handlerTrace = handled?.span && spanTraceContext(handled.span)
  if (handlerTrace !== undefined) return handlerTrace
  return source.kind === "queue" ? delivery.input.trace : currentTraceContext(delivery.context ?? invoker.context)
}

const toEntry = (batch: Batch, message: AppliedMessage): NewEntry | undefined => {
  const { loaded, source, tx } = batch
  const { delivery: { data, input }, outcome } = message
  // A message that takes the lock gets its entry when its locked handler ends.
  if (outcome === "lock") return undefined
  if (outcome === "duplicate" || outcome === "staleTimer") return undefined
  const trace = traceOf(batch, message)
  const millis = source.kind === "lock" ? tx.timeMillis - loaded.header.lock!.millis : message.durationMillis ?? 0
  const isExpired = outcome === "expired"
  const durationMillis = isExpired ? undefined : Math.max(0, Math.round(millis * 1_000) / 1_000)
  return {
    id: input.id,
    tag: input.message.tag,
    outcome,
    attempts: isExpired ? input.attempt - 1 : input.attempt,
    payload: data,
    isCallTx: source.kind === "transaction",
    mask: getMask(input.message.payload),
    ...traceToStore(tx, { traceId: trace?.traceId, durationMillis })
  }
}

/** Returns the time at which a message starts, if the server has a history that shows its duration. */
export const startDuration = ({ invoker, server }: Batch): number | undefined =>
  server.definition.history === 0 ? undefined : preciseMonotonicMillis(invoker.clock)

export const endDuration = ({ invoker }: Batch, message: AppliedMessage, startMillis: number | undefined): void => {
  if (startMillis !== undefined) message.durationMillis = preciseMonotonicMillis(invoker.clock) - startMillis
}
