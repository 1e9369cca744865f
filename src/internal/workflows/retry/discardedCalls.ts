/**
 * Decides what an operator's retry does with the calls to servers. A call is one step, which ends with its reply, but its
 * message has left long before. So the place of the reply alone cannot decide, or a retry would pay twice:
 *
 * 1. A failure is discarded if the function has received it after the cut.
 * 2. Any other call stays if the retry keeps its sending, or if that began before the first discarded result. The function
 *    then makes the very same call again. After a discarded result, its amount or its server could differ.
 * 3. No entry of a sent call is deleted. A discarded reply is replaced by a withdrawal, after which the function sends a new
 *    message. A discarded call that is still open goes on, and the function gets its reply, in whichever attempt
 *    it next makes that call (`activities/carriedCalls.ts`).
 */
import { fromLibrary, mayBeInEffect } from "../../executions/replies.ts"
import type { Attempt } from "../../store/transaction/attempt/attempt.ts"
import * as Chunks from "../../store/transaction/operations/chunks.ts"
import type { StoredExit } from "../storage/exits.ts"
import * as Layout from "../storage/layout.ts"
import { listSentCalls, type SentCall } from "../storage/serverCalls.ts"
import type { Recorded, RepeatedStep } from "./fromStep.ts"

/** Returns the keys of the waits that were open before the function received the first event that the cut discards. */
const listBegun = ({ events, stored }: Recorded, cut: number): ReadonlySet<string> => {
  // Only the events that the function has received have a time.
  const end = events.slice(cut).find(({ mark }) => typeof mark[1] === "number")?.markIndex ?? Infinity
  const begun = new Set<string>()
  for (const { key, mark, markIndex } of stored) {
    if (markIndex > end) break
    // An earlier retry begins the open waits again, possibly after other results.
    if (mark[1] === "cut") begun.clear()
    else begun.add(key)
  }
  // The operator has named this step.
  begun.delete(events[cut]?.key ?? "")
  return begun
}

/** Returns the calls that a cut discards. It keeps the first `cut` events. */
export const listDiscardedCalls = (history: Recorded, cut: number | undefined): ReadonlyArray<SentCall> => {
  const calls = cut === undefined ? [] : listSentCalls(history.entries)
  if (cut === undefined || calls.length === 0) return []
  const kept = new Set(history.events.slice(0, cut).map(({ key }) => key))
  const later = new Set(history.events.slice(cut).map(({ key }) => key))
  const begun = listBegun(history, cut)
  return calls.filter(({ reply, replyKey, sendingKey }) => {
    if (reply?.noReply?.isDiscarded === true) return false
    const isFailureDiscarded = reply?._tag === "Failure" && later.has(replyKey) && !kept.has(replyKey)
    return isFailureDiscarded || !(kept.has(sendingKey) || begun.has(sendingKey))
  })
}

/** Returns the calls that are sent again, by the event keys of their replies. */
export const toRepeatedCalls = (calls: ReadonlyArray<SentCall>): ReadonlyMap<string, RepeatedStep> =>
  new Map(calls.flatMap(({ name, reply, replyKey }) =>
    reply === undefined
      ? []
      : [[replyKey, {
        kind: "call",
        name,
        hasSucceeded: reply._tag === "Success",
        isTransaction: mayBeInEffect(reply)
      }]]
  ))

/**
 * Replaces the discarded replies, and marks the open calls as carried (3). Unlike the rest of a large cut, this cannot be left to the next run. That could find
 * the reply to a call that is open now, and would send it again without the operator's consent.
 */
export const discardCalls = (
  tx: Attempt,
  address: Layout.Address,
  { entries, events }: Recorded,
  cut: number | undefined,
  calls: ReadonlyArray<SentCall>
): void => {
  const replace = (eventKey: string, value: unknown) => {
    const key = Layout.keyOf(tx, address, "history", Layout.fromEventKey(eventKey))
    Chunks.clear(tx, key)
    Layout.writeEntry(tx, key, { ...entries.get(eventKey)!, value })
  }
  const carriedAfter = events.slice(0, cut).findLast(({ mark }) => typeof mark[1] === "number")?.markIndex ?? -1
  for (const { receipt, reply, replyKey, sendingKey } of calls) {
    if (reply === undefined) {
      replace(sendingKey, { ...entries.get(sendingKey)!.value as StoredExit, value: { ...receipt, carriedAfter } })
    } else replace(replyKey, fromLibrary({ reason: "Timeout", mayHaveRun: mayBeInEffect(reply), isDiscarded: true }))
  }
}
