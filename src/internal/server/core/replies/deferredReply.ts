/**
 * Answers a call after its handler has returned, as when the answer depends on a later message. The handler returns
 * `noReply` and stores `from`, the caller's address, with which any later transaction can reply.
 */
import * as Effect from "effect/Effect"
import * as Exit from "effect/Exit"
import * as Result from "effect/Result"
import { formatArgument } from "../../../base/diagnostics/formatValue.ts"
import { getValidator } from "../../../base/encoding/codec.ts"
import { FROM_WORKFLOW } from "../../../base/encoding/workflowTag.ts"
import { CurrentAttempt } from "../../../store/transaction/attempt/service.ts"
import { From as FromSchema } from "../../definition/model/from.ts"
import type { Definition, From, ReplyExit } from "../../definition/model/model.ts"
import { complete } from "../../storage/idempotency/records.ts"
import { ServerKeys } from "../../storage/layout/layout.ts"
import { validateTuid } from "../../storage/layout/tuid.ts"
import * as Replies from "./replyCodec.ts"
import { replyIfWaiting } from "./replyDelivery.ts"
import * as WorkflowCalls from "./workflowCalls.ts"

const checkFrom = getValidator(FromSchema)

const isFrom = (value: From): boolean => Result.isSuccess(checkFrom(value)) && validateTuid(value.tuid) === undefined

/**
 * Replies to a call, and returns `false` if its caller is known to wait no longer. Dies if `from` belongs to another definition or the reply does not
 * match its schema.
 */
export const replyTo = Effect.fnUntraced(function*(definition: Definition, from: From, exit: ReplyExit) {
  const tx = yield* CurrentAttempt
  const invalid = (problem: string) => Effect.die(new TypeError(`${definition.name}.replyTo: ${problem}`))
  if (!isFrom(from)) {
    return yield* invalid(
      `from must be the value that a call handler receives as context.from, not ${formatArgument(from)}`
    )
  }
  if (!Exit.isExit(exit)) return yield* invalid(`the reply must be an Exit, not ${formatArgument(exit)}`)
  const openCall = from.server === definition.name + FROM_WORKFLOW ? from.messageId : undefined
  const message = from.server === definition.name || openCall !== undefined
    ? definition.messages.get(from.tag)
    : undefined
  if (message === undefined || message.kind !== "call") {
    return yield* invalid(`from belongs to "${from.tag}" of ${from.server}, which is not a call of this definition`)
  }
  const { bytes, problem } = Replies.encode(message, exit)
  if (problem !== undefined) return yield* invalid(problem)
  const caller = { instance: from.process, id: from.id, millis: from.sentAtMillis }
  const keys = new ServerKeys(tx.prefix, from.tuid, definition)
  if (openCall !== undefined) return yield* WorkflowCalls.answer(tx, keys, openCall, message, bytes)
  const wasWaiting = yield* replyIfWaiting(keys, tx, caller, bytes)
  const { idempotencyKey: key, messageId, tag } = from
  if (key === undefined || messageId === undefined) return wasWaiting
  // Stores the reply under the call's idempotency key, so that a repeated call gets it too.
  yield* complete(tx, definition, keys, { key, messageId, tag, reply: bytes })
  return true
})
