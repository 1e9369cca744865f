/**
 * Finds the calls to servers whose handlers have done their work, although the function has gone on without the reply. A
 * call that loses a race is withdrawn, but its handler may have been first. Nothing undoes that, so it is listed.
 *
 * Owner: the run. Nothing is stored, because a replay makes the same calls and receives the same replies.
 */
import { mayBeInEffect } from "../../executions/replies.ts"
import { RESERVED } from "../../executions/reservedDeferreds.ts"
import type { Run } from "../run/runState.ts"
import type { ServerCall } from "../run/watchers.ts"
import type { Leftover } from "../storage/layout.ts"
import { listSentCalls, type SentCall } from "../storage/serverCalls.ts"

export const toCallItem = (name: string): Leftover => ({
  ...RESERVED.call.listedAs,
  name,
  keys: [],
  reason: "missedCall"
})

/** A refusal has no effect, and neither has a message that was dropped. One without a reply can still be handled. */
export const mayHaveEffect = ({ isSent, reply }: ServerCall): boolean =>
  reply === undefined ? isSent : mayBeInEffect(reply)

/** A handler that has only held the call learns from `replyTo` that its caller has left. */
const isMissed = ({ phase, reply }: ServerCall): boolean =>
  phase === "interrupted" && (reply?._tag === "Success" || reply?.noReply?.hasActed === true)

/** The calls that follow an interrupted one are the same call, with the same key at a provider. Their success is its own. */
const hasMissedAny = (latest: ServerCall): boolean => {
  let isReceived = false
  for (let call: ServerCall | undefined = latest; call !== undefined; call = call.earlier) {
    if (call.phase === "ended") isReceived ||= call.reply?._tag === "Success"
    else if (isMissed(call) && !isReceived) return true
  }
  return false
}

/** Whether a forced retry has let a call go on, and the function has not reached it again. */
const isUnreached = ({ loop }: Run, { reply, replyKey, sendingKey }: SentCall): boolean =>
  (reply === undefined || reply._tag === "Success") && !loop.isKnown(sendingKey) && !loop.isKnown(replyKey)

/** Whether a call was withdrawn too late. Without a reply, its locked handler has yet to end. */
const isWithdrawnLate = (_: Run, { isWithdrawn, reply }: SentCall): boolean =>
  isWithdrawn && (reply === undefined || mayBeInEffect(reply))

/** After a failure or an interrupt, only `withCompensation` says that a call needs undoing (`cutOffs.ts`). */
export const listMissedCalls = (run: Run, hasSucceeded: boolean): ReadonlyArray<Leftover> => {
  // The run of a terminated execution may not have replayed the function, so only the history can tell.
  const isListed = run.lease.state?.isTerminated === true ? isWithdrawnLate : isUnreached
  return [
    ...hasSucceeded ? run.calls.values().filter(hasMissedAny) : [],
    ...listSentCalls(run.history.entries).filter((call) => isListed(run, call))
  ].map(({ name }) => toCallItem(name))
}
