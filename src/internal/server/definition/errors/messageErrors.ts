/** The errors of calls whose messages left the queue without being handled or dead-lettered. */
import * as Schema from "effect/Schema"
import { messageFields } from "./errors.ts"

/**
 * The `timeToLive` of a call ended before the server handled it. The message had no effect. It was dropped, or kept as
 * a dead letter if its handler had crashed. Its idempotency key was not recorded, so the call can be sent again with the
 * same key.
 *
 * @since 0.1.0
 * @category errors
 */
export class MessageExpired
  extends Schema.TaggedError<MessageExpired>("effect-dgen/DgenServer/MessageExpired")("MessageExpired", messageFields)
{
  override get message(): string {
    return `${this.server} ${this.tuid}: message "${this.tag}" was dropped, because its timeToLive ended before it was handled. It had no effect and can be sent again`
  }
}

/**
 * An operator deleted the message of a call with `Admin.messages.remove`. If the message had taken the lock, the side
 * effects of its locked handler may have happened, so a retry with its idempotency key gets this error again. Otherwise
 * the message had no effect, and its key is free.
 *
 * @since 0.1.0
 * @category errors
 */
export class MessageRemoved
  extends Schema.TaggedError<MessageRemoved>("effect-dgen/DgenServer/MessageRemoved")("MessageRemoved", messageFields)
{
  override get message(): string {
    return `${this.server} ${this.tuid}: an operator removed message "${this.tag}" before it was handled. Ask the operator before you send it again`
  }
}
