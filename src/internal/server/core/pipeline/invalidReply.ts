/**
 * Decides what becomes of a message whose reply cannot be sent, because it is too large or does not match its schema.
 * The caller is told of a failure, so the message must not take effect.
 *
 * - If the handler has changed something, or the reply is too large, the transaction is aborted. A queued message
 *   becomes a dead letter at once, because the same state would give the same reply.
 * - If the handler has changed nothing, there is nothing to requeue. The call fails with `HandlerCrashed`.
 * - A locked handler has had its side effect, so the state that records it is committed. The call fails with
 *   `HandlerCrashed`, which says so.
 */
import * as Exit from "effect/Exit"
import { runForkClean } from "../../../base/platform/asyncContext.ts"
import { logFinalFailure } from "../../../base/telemetry/defects.ts"
import { logError } from "../../../base/telemetry/logging.ts"
import { serverIdentity } from "../../storage/layout.ts"
import { type HandlerResult, type IncomingMessage, unchangedResult } from "../handlers/invoke.ts"
import { type EncodedReply, InvalidReply, ReplyTooLarge } from "../replies/replyCodec.ts"
import type { Batch } from "./model.ts"

/** What a message found before its handler ran. */
export interface BeforeHandler {
  readonly state: unknown
  readonly writeCount: number
}

/** Returns the result that replaces the handler's, or throws the defect that rejects the message. */
export const rejectReply = (
  batch: Batch,
  input: IncomingMessage,
  before: BeforeHandler,
  result: HandlerResult,
  { isTooLarge, problem }: EncodedReply
): HandlerResult => {
  const { invoker, server, source, tx } = batch
  if (isTooLarge === true) throw new ReplyTooLarge(`${problem}. Return the data in parts`)
  const text = `${server.name}: the handler of "${input.message.tag}" has returned an invalid reply`
  const run = runForkClean(invoker.context)
  const asCrash = (handled: HandlerResult, cause: string): HandlerResult => {
    const ids = { ...serverIdentity(server), tag: input.message.tag, messageId: input.id }
    tx.onCommit.push(() => run(logFinalFailure({ name: "InvalidReply", text, ids, cause })))
    return { ...handled, crashCause: cause }
  }
  if (source.kind === "lock") {
    const outcome = Exit.isSuccess(result.reply!) ? ", and its state was committed" : ""
    return asCrash(result, `${problem}. The locked handler has run${outcome}`)
  }
  const cause = `${problem}. Nothing was committed. Correct the handler or the schema`
  if (source.kind === "transaction") {
    // The caller of `callTx` gets the defect, and may catch it.
    tx.onResult.push(() => run(logError(text, cause)))
    throw new InvalidReply(cause)
  }
  if (hasChanged(batch, before, result)) throw new InvalidReply(cause)
  // A buffered change, such as a cancelled timer, need not have been written yet.
  if (Exit.isSuccess(result.reply!)) invoker.rollback()
  return asCrash(unchangedResult(before.state), cause)
}

const hasChanged = ({ normalize, tx }: Batch, before: BeforeHandler, result: HandlerResult): boolean =>
  tx.writeCount > before.writeCount || result.actions.length > 0 || result.terminates === true ||
  (result.state !== before.state && normalize(result.state)?.value !== before.state)
