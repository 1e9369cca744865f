/**
 * Finds the message of a call that was open when an operator's retry discarded it. That message is _carried_ over the cut: the
 * function must wait for its reply, and send no other. It cannot rely on its own attempt and round to get there. Suppose that
 * the second attempt of `Activity.retry` is open. After the retry the function begins with the first, which would pay again.
 *
 * Owner: the run. Only an operator's retry carries a message (`retry/discardedCalls.ts`), and that starts a new run.
 */
import { getOrCreate } from "../../base/collections/getOrCreate.ts"
import type { Round } from "../../executions/callNames.ts"
import type { Run } from "../run/runState.ts"
import { toEventKey } from "../storage/layout.ts"
import { listSentCalls, replyOf, sendingOf, type SentCall } from "../storage/serverCalls.ts"

const carriedByRun = new WeakMap<Run, ReadonlyArray<SentCall>>()

/** Returns the latest first. */
const listCarried = ({ history: { entries } }: Run): ReadonlyArray<SentCall> =>
  listSentCalls(entries).filter(({ receipt }) => receipt.carriedAfter !== undefined)
    .sort((a, b) => entries.get(b.sendingKey)!.at - entries.get(a.sendingKey)!.at)

/** Whether the function has already used this round. */
export const isReached = ({ loop }: Run, round: Round): boolean =>
  loop.isKnown(toEventKey(sendingOf(round))) || loop.isKnown(toEventKey(replyOf(round)))

/** Returns the carried message that the next call with this name takes over. A call before the cut replays as it was. */
export const findCarried = (run: Run, name: string): SentCall | undefined =>
  getOrCreate(carriedByRun, run, listCarried).find((call) =>
    call.name === name && call.receipt.carriedAfter! <= run.loop.position && !isReached(run, call)
  )
