/**
 * Messages that run at once, past the queue: what they are, and how far they get.
 */
import type * as Envelopes from "../../queue/envelope.ts"
import type { HandlerResult, IncomingMessage } from "../dispatch/invoke.ts"
import type { AcquiredLock } from "./lockedHandler.ts"

/** A message without the id that its transaction gives it; `data` is its payload as plain data. */
export type DirectMessage = Omit<IncomingMessage, "id"> & { readonly data: unknown }

/** How far a message got. */
export type MessageProgress =
  /** It was handled; a call that is answered has the bytes of its answer. */
  | { readonly _tag: "Handled"; readonly reply: Uint8Array | undefined }
  /** It was handled, and its answer comes later. */
  | { readonly _tag: "ReplyPending" }
  /** An earlier message with its key is under way: it has that one's answer. */
  | { readonly _tag: "Duplicate" }
  /** It has to go through the queue, with so many attempts behind it; one whose handler ran is not refused there. */
  | { readonly _tag: "Enqueue"; readonly attempts: number; readonly wasAttempted: boolean }

/** What the transaction of a message that was handled came to. */
export interface DirectResult {
  readonly handled: HandlerResult
  readonly id: string
  readonly progress: MessageProgress
  readonly acquired: AcquiredLock | undefined
  readonly caller: Envelopes.Caller | undefined
}

/** It found messages in the queue, or a lock, before its handler ran. */
export const ENQUEUE: MessageProgress = { _tag: "Enqueue", attempts: 0, wasAttempted: false }
