/**
 * Updates the secondary indexes, which find servers by keys computed from their states, after each handler. It cannot
 * wait for the end of the batch: the next handler's `find` must see the new keys, and a duplicate in a unique index
 * must be known before the reply is sent.
 *
 * An index can reject the new state:
 *
 * - A call that violates a unique index is undone, and fails with `UniqueViolation` as with a declared error.
 * - If a unique key cannot be checked yet, the message is retried later, as after an uncaught `IndexNotReady`.
 * - Any other rejection aborts the transaction. A queued message is then dead-lettered at once, and the sender of a
 *   direct one gets the failure.
 */
import * as Cause from "effect/Cause"
import * as Effect from "effect/Effect"
import * as Exit from "effect/Exit"
import { isInstanceOf } from "../../../base/diagnostics/safeInspection.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import { UniqueViolation } from "../../definition/errors/indexErrors.ts"
import { IndexWriter } from "../../features/indexes/writer.ts"
import type { Recipient } from "../../storage/layout/target.ts"
import type { ServerHeader } from "../../storage/rows/header.ts"
import { rejectedState } from "../../storage/state/stateSize.ts"
import { HandlerCrash, type HandlerResult, type IncomingMessage, unchangedResult } from "../handlers/invoke.ts"
import type { Batch } from "./model.ts"
import { timeEncoding } from "./slowEncoding.ts"

/** Returns the handler's result, or the failure that replaces it after a `UniqueViolation`. */
export const updateIndexes = (
  batch: Batch,
  input: IncomingMessage,
  previousState: unknown,
  handled: HandlerResult
): Effect.Effect<HandlerResult, HandlerCrash> => {
  const { loaded, invoker, server, tx } = batch
  const { caller, message } = input
  const isNewServer = batch.indexWriter?.isNew ?? loaded.stored === undefined
  const isDeferred = caller !== undefined && handled.outcome === "noReply"
  // A lock, a deferred reply or a write of `init` stores a new server although its state is unchanged (`finish.ts`).
  const needsStoredServer = loaded.hasInitWrites === true || handled.locks || isDeferred
  const mayCreateServer = isNewServer && needsStoredServer
  const mayStoreState = handled.state !== previousState || mayCreateServer
  if (!mayStoreState || handled.terminates === true) return Effect.succeed(handled)
  const declaresIndexes = server.definition.indexes.length > 0
  const wasIndexed = (batch.indexWriter ?? loaded.header).indexes?.[0] !== undefined
  // Even if this code declares no index, another version of the application may have registered one.
  if (!declaresIndexes && !isNewServer && !wasIndexed) return Effect.succeed(handled)
  // Index the state as it will be read back. An index that is built later sees only that, and must get the same keys.
  const normalize = () =>
    batch.normalize(handled.state) ?? server.codec.preview(server.keys.state, undefined, handled.state)
  const storedForm = declaresIndexes ? timeEncoding(batch, input, normalize) : { value: handled.state }
  // The state does not match its schema. It is never stored.
  if (storedForm === undefined) return Effect.succeed(handled)
  batch.indexWriter ??= new IndexWriter(server, tx, loaded.header, loaded)
  return Effect.flatMapEager(batch.indexWriter.update(storedForm.value), (rejection) => {
    if (rejection === undefined) return Effect.succeed(handled)
    if (message.kind !== "call" || !isInstanceOf(rejection, UniqueViolation)) {
      return Effect.fail(new HandlerCrash(message.tag, Cause.die(rejection)))
    }
    invoker.rollback()
    return Effect.succeed({ ...unchangedResult(previousState), reply: Exit.fail(rejection), outcome: "rejected" })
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
