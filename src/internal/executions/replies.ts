/**
 * The reply to a `DgenWorkflow.call`, as the caller's history stores it: a deferred that a server's transaction completes.
 * The process of that transaction may have no workflow engine, so both sides take the stored form from here.
 */
import * as Effect from "effect/Effect"
import * as Ranges from "../base/encoding/tuple/ranges.ts"
import { allReads } from "../base/runtime/eager.ts"
import { tryLoad } from "../jobs/storage/load.ts"
import type { Attempt } from "../store/transaction/attempt/attempt.ts"
import type { Read } from "../store/transaction/cache/reads.ts"
import {
  type Address,
  decodeState,
  isUnfinished,
  keyOf,
  type Masked,
  peekState,
  type State,
  writeEntry
} from "./layout.ts"
import { announce, jobScopeOf, readOrdinal, writeOnce } from "./signals.ts"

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

/** A terminated execution is unfinished until a worker ends it, but its function receives nothing more. */
const isListening = (state: State | undefined): boolean => isUnfinished(state) && state.isTerminated !== true

/** Returns what `deliver` reads beside the state: the reply itself, the number of signals, and the job that it wakes. */
const readsOfDelivery = (tx: Attempt, address: ReplyAddress): ReadonlyArray<Read> => {
  const reply = keyOf(tx, address, "history", ["deferred", address.reply])
  return [
    { begin: reply, end: Ranges.endOf(reply), limit: 1, reverse: false },
    keyOf(tx, address, "signal"),
    jobScopeOf(tx, address).keys.job(address.id)
  ]
}

/**
 * Returns, without a read conflict, whether the execution has neither ended nor been removed. The reply usually follows
 * in the same transaction, so its reads share this round trip.
 */
export const canReceive = (tx: Attempt, address: ReplyAddress): Effect.Effect<boolean> =>
  Effect.mapEager(
    allReads([peekState(tx, address), tx.prefetch(() => readsOfDelivery(tx, address))]),
    ([state]) => isListening(state) && isOf(address, state)
  )

/**
 * Stores a reply and wakes the execution. Returns whether the execution receives it. One that has ended stores
 * `afterEnd` instead. A retry would otherwise wait for ever, and an operator who settles by hand would not see a late charge.
 *
 * The transaction is the server's, so a damaged execution must not fail it, or it would block all other callers. One with a
 * damaged state counts as removed. One with a damaged job is not woken, and finds its reply when an operator resumes it.
 */
export const deliver = Effect.fnUntraced(function*(
  tx: Attempt,
  address: ReplyAddress,
  reply: StoredReply,
  afterEnd: StoredReply = reply
): Effect.fn.Return<boolean> {
  const bytes = yield* tx.get(keyOf(tx, address, "state"))
  const state = bytes && decodeState(bytes)
  if (!isOf(address, state)) return false
  const path = ["deferred", address.reply] as const
  const value = isListening(state) ? reply : afterEnd
  if (state?.status === "suspended" && (yield* tryLoad(jobScopeOf(tx, address), address.id)) === "unreadable") {
    const ordinal = yield* readOrdinal(tx, address)
    writeEntry(tx, keyOf(tx, address, "history", path), { at: tx.timeMillis, ordinal, value })
    announce(tx, address, path, ordinal)
    return true
  }
  const { entry, result } = yield* writeOnce(tx, address, path, value)
  // An execution that can never run again takes no signal.
  if (entry === undefined) writeEntry(tx, keyOf(tx, address, "history", path), { at: tx.timeMillis, value })
  return result === "stored" && isListening(state)
})
