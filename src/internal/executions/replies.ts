/**
 * The reply to a `DgenWorkflow.call`, as the caller's history stores it: a deferred that a server's transaction completes.
 * The process of that transaction may have no workflow engine, so both sides take the stored form from here.
 */
import * as Effect from "effect/Effect"
import type { Attempt } from "../store/transaction/attempt/attempt.ts"
import { type Address, isUnfinished, type Masked, peekState, readState, type State } from "./layout.ts"
import { writeOnce } from "./signals.ts"

export const NO_REPLY_REASONS = [
  "Timeout",
  "ServerKilled",
  "MessageRemoved",
  "ServerStopped",
  "UniqueViolation",
  "HandlerCrashed"
] as const

/** What the library answers in place of a handler. The reason of every withdrawn call is `Timeout`. */
export interface NoReply {
  readonly reason: typeof NO_REPLY_REASONS[number]
  readonly mayHaveRun: boolean
  readonly cause?: string
  /** Whether the handler has worked outside a transaction: under the lock, or as an impure handler. */
  readonly hasActed?: boolean
  /** Whether an operator's retry has put this in the place of the reply. */
  readonly isDiscarded?: boolean
}

/** It has the form of any stored exit, so that the tools of every release can show it. */
export type StoredReply =
  | Masked & { readonly _tag: "Success"; readonly value: unknown; readonly noReply?: undefined }
  | Masked & {
    readonly _tag: "Failure"
    readonly cause: readonly [{ readonly _tag: "Fail"; readonly error: unknown }]
    readonly noReply?: NoReply
  }

/** `value` is the encoded success or error of the message. */
export const fromHandler = (outcome: StoredReply["_tag"], value: unknown, mask: Masked["mask"] & {}): StoredReply =>
  outcome === "Success"
    ? { _tag: outcome, value, mask }
    : { _tag: outcome, cause: [{ _tag: "Fail", error: value }], mask }

export const fromLibrary = (noReply: NoReply): StoredReply => {
  const error = { _tag: "CallFailed", reason: noReply.reason, mayHaveRun: noReply.mayHaveRun }
  return { _tag: "Failure", cause: [{ _tag: "Fail", error }], mask: false, noReply }
}

/** Whether a call with this reply may have had an effect. A declared error is a refusal, which has none. */
export const mayBeInEffect = (reply: StoredReply): boolean =>
  reply._tag === "Success" || reply.noReply?.mayHaveRun === true

/** Where a reply goes. A removed execution's id can be taken again, but not its start time. */
export interface ReplyAddress extends Address {
  readonly startedAt: number
  /** The name of the deferred. */
  readonly reply: string
}

const isOf = ({ startedAt }: ReplyAddress, state: State | undefined): boolean => state?.startedAt === startedAt

/** Returns, without a read conflict, whether the execution has neither ended nor been removed. */
export const canReceive = (tx: Attempt, address: ReplyAddress): Effect.Effect<boolean> =>
  Effect.mapEager(peekState(tx, address), (state) => isUnfinished(state) && isOf(address, state))

/**
 * Stores a reply and wakes the execution. Returns whether the execution receives it. One that has failed stores
 * `afterEnd` instead, because an operator's retry would otherwise wait for ever.
 */
export const deliver = Effect.fnUntraced(function*(
  tx: Attempt,
  address: ReplyAddress,
  reply: StoredReply,
  afterEnd: StoredReply = reply
): Effect.fn.Return<boolean> {
  const state = yield* readState(tx, address)
  if (!isOf(address, state)) return false
  const { result } = yield* writeOnce(tx, address, ["deferred", address.reply], isUnfinished(state) ? reply : afterEnd)
  return result === "stored"
})
