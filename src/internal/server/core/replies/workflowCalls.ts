/**
 * Tells the open call of a workflow (`storage/rows/openCalls.ts`) what has become of its message. An execution outlives
 * every process, so its reply goes to its history, and a dead letter only makes it wait.
 */
import * as Effect from "effect/Effect"
import { reasonOf } from "../../../queue/deadLetterCause.ts"
import { openCallOf } from "../../../queue/envelope.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import type { Message } from "../../definition/model/model.ts"
import type { ServerKeys } from "../../storage/layout/layout.ts"
import * as OpenCalls from "../../storage/rows/openCalls.ts"
import * as Replies from "./replyCodec.ts"

/** Stores an encoded reply in the caller's history. Returns whether the execution receives it. */
export const answer = (
  tx: Attempt,
  keys: ServerKeys,
  id: string,
  message: Message,
  reply: Uint8Array
): Effect.Effect<boolean> => OpenCalls.answer(tx, keys, id, Replies.toAnswer(message, reply))

const update = (tx: Attempt, keys: ServerKeys, message: Uint8Array, change: OpenCalls.Change): Effect.Effect<void> => {
  const id = openCallOf(message)
  return id === undefined ? Effect.void : OpenCalls.update(tx, keys, id, change)
}

/** Notes that a message's handler has tried a side effect, if a workflow has sent that message. */
export const recordImpurity = (tx: Attempt, keys: ServerKeys, message: Uint8Array): Effect.Effect<void> =>
  update(tx, keys, message, { isImpure: true })

/** Notes that a message has become a dead letter, if a workflow has sent it. */
export const recordDeadLetter = (
  tx: Attempt,
  keys: ServerKeys,
  { cause, message }: { readonly cause: string; readonly message: Uint8Array }
): Effect.Effect<void> =>
  update(tx, keys, message, { isDead: true, ...reasonOf(cause) === "ImpureHandler" && { isImpure: true } })
