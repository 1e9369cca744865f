/** Types shared by direct messages, which bypass the queue: inline calls and out-of-band messages. */
import type * as Envelopes from "../../queue/envelope.ts"
import type { HandlerResult, IncomingMessage } from "../dispatch/invoke.ts"
import type { AcquiredLock } from "./lockedHandler.ts"

/** A direct message, which has no id until its transaction assigns one. `data` is the encoded payload. */
export type DirectMessage = Omit<IncomingMessage, "id"> & { readonly data: unknown }

/** The status of a direct message, as reported to its sender. */
export type MessageProgress =
  /** The message was handled. For a call, `reply` is the encoded reply. */
  | { readonly _tag: "Handled"; readonly reply: Uint8Array | undefined }
  /** The call was accepted, and its reply arrives later. */
  | { readonly _tag: "ReplyPending" }
  /** An earlier message with the same idempotency key is in progress. This call receives that message's reply. */
  | { readonly _tag: "Duplicate" }
  /**
   * The call must be enqueued with `attempts` failed delivery attempts. If `wasAttempted` is true, the call's handler
   * may already have run inline, and the call is exempt from `maxQueueLength`.
   */
  | { readonly _tag: "Enqueue"; readonly attempts: number; readonly wasAttempted: boolean }

/** The result of a transaction that handled a direct message. */
export interface DirectResult {
  readonly handled: HandlerResult
  readonly id: string
  readonly progress: MessageProgress
  readonly acquired: AcquiredLock | undefined
  readonly caller: Envelopes.Caller | undefined
}

/** The progress of a call that is enqueued before its handler ran, for example because of queued messages or a lock. */
export const ENQUEUE: MessageProgress = { _tag: "Enqueue", attempts: 0, wasAttempted: false }
