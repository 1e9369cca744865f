import * as Schema from "effect/Schema"
import { formatElement } from "../../base/diagnostics/formatElement.ts"
import { NO_REPLY_REASONS } from "../../executions/replies.ts"

/**
 * The error of `DgenWorkflow.call` if the handler's reply will never come. `call` is the call's name, and `reason` is one of:
 *
 * - `Timeout`: the call's `timeout` has ended, and the call was withdrawn.
 * - `ServerKilled`: the server was killed or purged, or it has terminated or was reset without replying.
 * - `MessageRemoved`: an operator has removed the message or its dead letter.
 * - `ServerStopped`: the handler has stopped its server.
 * - `UniqueViolation`: a unique index has rejected the new state.
 * - `HandlerCrashed`: the reply does not match its schema, as `cause` explains. Any other crash leads to a dead letter, for
 *   which the call waits.
 *
 * Unless `mayHaveRun`, the call has had no effect, and will have none. Otherwise its handler has taken the lock, has deferred
 * its reply, has ended its server, or was impure, for this message or an earlier one with the same name. So retry a call only `while` it has not `mayHaveRun`.
 *
 * @stability unstable
 * @since 0.3.0
 * @category errors
 */
export class CallFailed extends Schema.TaggedError<CallFailed>("effect-dgen/DgenWorkflow/CallFailed")("CallFailed", {
  call: Schema.String,
  reason: Schema.Literals(NO_REPLY_REASONS),
  mayHaveRun: Schema.Boolean,
  cause: Schema.optionalKey(Schema.String)
}) {
  override get message(): string {
    const effect = this.mayHaveRun
      ? "Its handler may have had an effect, so check the server's state before you call again"
      : "It has had no effect, so it is safe to call again"
    return `the call ${formatElement(this.call)} has no reply (${this.reason}). ${effect}`
  }
}
