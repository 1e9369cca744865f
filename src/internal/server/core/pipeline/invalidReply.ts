/**
 * Decides what becomes of a message whose reply cannot be sent, because it is too large or does not match its schema.
 * The caller is told of a failure, so the message must not take effect.
 *
 * - The transaction is normally aborted. A queued message then becomes a dead letter at once, because the same state
 *   would give the same reply.
 * - If the handler has changed nothing, there is nothing to requeue. The call fails with `HandlerCrashed`.
 * - A locked handler has had its side effect, so the state that records it is committed. The call fails with
 *   `HandlerCrashed`, which says so.
 *
 * A reply that is too large always aborts the transaction. So does the reply to a `callTx`, whose caller gets the defect.
 */
import * as Exit from "effect/Exit"
import * as Result from "effect/Result"
import { runForkClean } from "../../../base/platform/asyncContext.ts"
import { logFinalFailure } from "../../../base/telemetry/defects.ts"
import { logError } from "../../../base/telemetry/logging.ts"
import { serverIdentity } from "../../storage/layout/layout.ts"
import { type HandlerResult, type IncomingMessage, unchangedResult } from "../handlers/invoke.ts"
import { type EncodedReply, InvalidReply, ReplyTooLarge } from "../replies/replyCodec.ts"
import type { Batch } from "./model.ts"

/** What a message found before its handler ran. */
export interface BeforeHandler {
  readonly state: unknown
  readonly writeCount: number
}

/** Succeeds with the result that replaces the handler's, or fails with the defect that must abort the transaction. */
export const rejectReply = (
  batch: Batch,
  input: IncomingMessage,
  before: BeforeHandler,
  result: HandlerResult,
  { isTooLarge, problem }: EncodedReply
): Result.Result<HandlerResult, ReplyTooLarge | InvalidReply> => {
  if (isTooLarge === true) return Result.fail(new ReplyTooLarge(`${problem}. Return the data in parts`))
  if (batch.source.kind === "lock") return Result.succeed(keepLockedResult(batch, input, result, problem!))

  const cause = `${problem}. Nothing was committed. Correct the handler or the schema`
  const isCallTx = batch.source.kind === "transaction"
  if (isCallTx) logForCallTx(batch, input, cause)
  return isCallTx || hasChanged(batch, before, result)
    ? Result.fail(new InvalidReply(cause))
    : Result.succeed(discardResult(batch, input, before, result, cause))
}

const hasChanged = ({ normalize, tx }: Batch, before: BeforeHandler, result: HandlerResult): boolean =>
  tx.writeCount > before.writeCount || result.actions.length > 0 || result.terminates === true ||
  (result.state !== before.state && normalize(result.state)?.value !== before.state)

const keepLockedResult = (
  batch: Batch,
  input: IncomingMessage,
  result: HandlerResult,
  problem: string
): HandlerResult => {
  const outcome = Exit.isSuccess(result.reply!) ? ", and its state was committed" : ""
  return asCrashedCall(batch, input, result, `${problem}. The locked handler has run${outcome}`)
}

const discardResult = (
  batch: Batch,
  input: IncomingMessage,
  before: BeforeHandler,
  result: HandlerResult,
  cause: string
): HandlerResult => {
  // A buffered change, such as a cancelled timer, need not have been written yet.
  if (Exit.isSuccess(result.reply!)) batch.invoker.rollback()
  return asCrashedCall(batch, input, unchangedResult(before.state), cause)
}

/** Returns `result` with `HandlerCrashed` in place of its reply, and logs the crash after the commit. */
const asCrashedCall = (batch: Batch, input: IncomingMessage, result: HandlerResult, cause: string): HandlerResult => {
  const { invoker, server, tx } = batch
  const run = runForkClean(invoker.context)
  const ids = { ...serverIdentity(server), tag: input.message.tag, messageId: input.id }
  tx.onCommit.push(() => run(logFinalFailure({ name: "InvalidReply", text: logText(batch, input), ids, cause })))
  return { ...result, crashCause: cause }
}

/** The caller of `callTx` may catch the defect, so that nothing else would report it. */
const logForCallTx = (batch: Batch, input: IncomingMessage, cause: string): void => {
  const run = runForkClean(batch.invoker.context)
  batch.tx.onResult.push(() => run(logError(logText(batch, input), cause)))
}

const logText = ({ server }: Batch, { message }: IncomingMessage): string =>
  `${server.name}: the handler of "${message.tag}" has returned an invalid reply`
