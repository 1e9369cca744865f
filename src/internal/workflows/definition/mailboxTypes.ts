/**
 * The public types and the error of `DurableMailbox`. They import no unstable module of Effect, so the stable promise
 * clients can use them.
 */
import * as Schema from "effect/Schema"

export const MailboxTypeId = "~effect-dgen/DurableMailbox"

/**
 * The definition of a mailbox. Each execution has its own mailbox of that name.
 *
 * @stability unstable
 * @since 0.3.0
 * @category models
 */
export interface DurableMailbox<Payload extends Schema.Top> {
  readonly [MailboxTypeId]: typeof MailboxTypeId
  readonly name: string
  readonly payloadSchema: Payload
  idempotencyKey(value: Payload["Type"]): string
}

export type AnyMailbox = DurableMailbox<Schema.Top>

/**
 * What has become of a value that was sent:
 *
 * - `"stored"`: the execution has not ended, and can take the value.
 * - `"storedBeforeStart"`: no execution has this key, which may be mistyped. The value is kept for the engine's
 *   `retention`, and then expires unreported.
 * - `"duplicate"`: the mailbox has had a value with this idempotency key, perhaps from an earlier attempt of this send.
 *   That holds even if the mailbox would refuse a new value.
 *
 * @stability unstable
 * @since 0.3.0
 * @category models
 */
export type SendResult = "stored" | "storedBeforeStart" | "duplicate"

/**
 * The value was not stored. Sending it again does not help, unless an operator retries the execution. `reason` is:
 *
 * - `ended`: the execution has ended.
 * - `closed`: its function has closed the mailbox.
 * - `full`: the value would be beyond the mailbox's 10,000 values or 16 MB, which include the values that were taken.
 *
 * @stability unstable
 * @since 0.3.0
 * @category errors
 */
export class SendRefused extends Schema.TaggedError<SendRefused>("effect-dgen/SendRefused")("SendRefused", {
  reason: Schema.Literals(["ended", "closed", "full"]),
  message: Schema.String
}) {}
