/**
 * After a handler has crashed, its consumer waits before it retries the message (`supervisor.ts`). These checks end
 * that delay early if the message has left the queue, or if an operator has asked for a retry
 * (`../../api/messageAdmin.ts`). Without them, an operator could remove a poison message, and the messages behind it
 * would still wait for the rest of the delay.
 */
import * as Effect from "effect/Effect"
import { allReads } from "../../../base/runtime/eager.ts"
import * as Envelopes from "../../../queue/envelope.ts"
import { decodeHeader, isFailing } from "../../../queue/itemHeader.ts"
import * as Queue from "../../../queue/queue.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import type { ServerKeys } from "../../storage/layout/layout.ts"

/** Returns why the delay should end now, or `undefined` if it should go on. */
type Check = (tx: Attempt) => Effect.Effect<"removed" | "retried" | undefined>

/**
 * How to notice that a delay can end: `begin` runs before the delay, and `check` whenever the watched `key` changes.
 */
export interface DelayEnd {
  readonly key: Uint8Array
  readonly begin: Check
  readonly check: Check
}

/**
 * For a message that has stayed in its place in the queue, so that its own key can be watched. An operator's retry
 * increments its `retryRequests`, which then differs from the value that the failed batch has read.
 */
export const endOfItemDelay = ({ keys: [key], retryRequests }: Queue.Item): DelayEnd => {
  const check: Check = (tx) =>
    Effect.map(tx.get(key!, "snapshot"), (value) => {
      if (value === undefined) return "removed"
      return decodeHeader(value).retryRequests === retryRequests ? undefined : "retried"
    })
  return { key: key!, begin: check, check }
}

/** Number of rows at the tail of the queue in which a message that has just been requeued is looked for. */
const TAIL_ROWS = 64

/**
 * For a message whose locked handler has failed, and that was put back at the end of the queue. Another consumer can
 * retry it and put it back under a new key, so this watches the count of dequeued messages (`keys.pop`) instead.
 *
 * A dequeue alone does not show that the message is gone. It may be running under the lock, or be at the head again
 * after another failure, so `check` rules out both. `begin` also stores in the message when its next retry is due.
 */
export const endOfRequeuedDelay = (keys: ServerKeys, messageId: string, delayMillis: number): DelayEnd => {
  let initialDequeuedCount: number | undefined
  const check = (tx: Attempt, isMissingFromTail = false): ReturnType<Check> =>
    Effect.map(
      allReads([Queue.count(tx, keys.pop), keys.countDetached(tx), Queue.peek(tx, keys, 1)]),
      ([dequeuedCount, lockedCount, [head]]) => {
        if (head?.retryRequests !== undefined) return "retried"
        initialDequeuedCount ??= dequeuedCount
        const mayHaveLeft = dequeuedCount !== initialDequeuedCount || isMissingFromTail
        const hasFailingHead = head !== undefined && isFailing(head)
        return mayHaveLeft && lockedCount === 0 && !hasFailingHead ? "removed" : undefined
      }
    )
  const begin: Check = Effect.fnUntraced(function*(tx) {
    const tail = yield* Queue.peekLast(tx, keys, TAIL_ROWS)
    const item = tail.findLast(({ message }) => Envelopes.tryDecode(message)?.id === messageId)
    const isMissingFromTail = item === undefined
    const reason = yield* check(tx, isMissingFromTail)
    if (item !== undefined && reason === undefined) {
      const nextRetryMillis = tx.timeMillis + delayMillis
      yield* Queue.updateHeader(tx, item, ({ failure }) => ({ failure: failure && { ...failure, nextRetryMillis } }))
    }
    return reason
  })
  return { key: keys.pop, begin, check }
}
