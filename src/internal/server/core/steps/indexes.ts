/**
 * The pipeline's step between a handler and its reply: it updates the indexes for the new state, so the next message
 * and its `find` see that state's entries.
 *
 * A call that violates a unique index is undone like a call that fails with its declared error. Any other rejected
 * message aborts the transaction, and its source dead-letters it at once or fails its sender. A unique key that cannot be
 * checked yet blocks its message, like an uncaught `IndexNotReady`.
 */
import * as Cause from "effect/Cause"
import * as Effect from "effect/Effect"
import * as Exit from "effect/Exit"
import { isInstanceOf } from "../../../base/diagnostics/formatValue.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import { UniqueViolation } from "../../definition/indexes.ts"
import { IndexWriter } from "../../features/indexes/writer.ts"
import type { ServerHeader } from "../../storage/header.ts"
import { rejectedState } from "../../storage/stateSize.ts"
import type { Recipient } from "../../storage/target.ts"
import { HandlerCrash, type HandlerResult, type IncomingMessage, unchangedResult } from "../handlers/invoke.ts"
import type { Batch } from "../pipeline/model.ts"
import { timeEncoding } from "../pipeline/slowEncoding.ts"

/** Returns the handler's result, or the result that replaces it. `state` is the state that the handler received. */
export const updateIndexes = (
  batch: Batch,
  input: IncomingMessage,
  state: unknown,
  handled: HandlerResult
): Effect.Effect<HandlerResult, HandlerCrash> => {
  const { loaded, invoker, server, tx } = batch
  const { caller, message } = input
  const isNew = batch.indexWriter?.isNew ?? loaded.stored === undefined
  const isDeferred = caller !== undefined && handled.outcome === "noReply"
  // A lock, a deferred reply or a write of `init` stores a new server although its state is unchanged (`finish.ts`).
  const needsStoredServer = loaded.hasInitWrites === true || handled.locks || isDeferred
  const mayCreate = isNew && needsStoredServer
  const mayStoreState = handled.state !== state || mayCreate
  if (!mayStoreState || handled.terminates === true) return Effect.succeed(handled)
  const hasIndexes = server.definition.indexes.length > 0
  const wasIndexed = (batch.indexWriter ?? loaded.header).indexes?.[0] !== undefined
  if (!hasIndexes && !isNew && !wasIndexed) return Effect.succeed(handled)
  // A backfill computes the keys from the stored state, so they must not depend on what storing it would drop.
  const normalize = () =>
    batch.normalize(handled.state) ?? server.codec.preview(server.keys.state, undefined, handled.state)
  const next = hasIndexes ? timeEncoding(batch, input, normalize) : { value: handled.state }
  // The state does not match its schema. It is never stored.
  if (next === undefined) return Effect.succeed(handled)
  batch.indexWriter ??= new IndexWriter(server, tx, loaded.header, loaded)
  return Effect.flatMapEager(batch.indexWriter.update(next.value), (rejection) => {
    if (rejection === undefined) return Effect.succeed(handled)
    if (message.kind !== "call" || !isInstanceOf(rejection, UniqueViolation)) {
      return Effect.fail(new HandlerCrash(message.tag, Cause.die(rejection)))
    }
    invoker.rollback()
    return Effect.succeed({ ...unchangedResult(state), reply: Exit.fail(rejection), outcome: "rejected" })
  })
}

/** Indexes the state with which `start` creates or resets a server. Returns the new `indexes` field of its header. */
export const indexInitialState = Effect.fnUntraced(
  function*(server: Recipient, tx: Attempt, header: ServerHeader, state: unknown) {
    const writer = new IndexWriter(server, tx, header, undefined)
    const rejection = yield* writer.update(state)
    if (rejection !== undefined) return yield* rejectedState(rejection.message)
    return writer.indexes
  }
)
