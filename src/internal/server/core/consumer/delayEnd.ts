/**
 * The changes in the store that end a restart delay early (`supervisor.ts`): the message that failed has left the queue,
 * or an operator has asked for a retry (`../../api/messageAdmin.ts`).
 *
 * After a crash, a consumer waits before it retries the message. Without these checks, an operator could remove a
 * poison message, and the messages behind it would still wait for the rest of that delay.
 */
import * as Effect from "effect/Effect"
import { allReads } from "../../../base/runtime/eager.ts"
import * as Envelopes from "../../../queue/envelope.ts"
import { decodeHeader, isFailing } from "../../../queue/itemHeader.ts"
import * as Queue from "../../../queue/queue.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import type { ServerKeys } from "../../storage/layout.ts"

type Check = (tx: Attempt) => Effect.Effect<"removed" | "retried" | undefined>

/** `begin` runs before the delay, and `check` whenever `key` changes. */
export interface DelayEnd {
  readonly key: Uint8Array
  readonly begin: Check
  readonly check: Check
}

/**
 * The end of the delay for a message that stays in its place. An operator's retry increments the message's
 * `retryRequests`, so it shows as a difference from the value that the failed batch has read.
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
 * The end of the delay for a message that returned from the lock to the queue, where other consumers can move it again.
 * It counts as removed once a message was dequeued and no failing message is under the lock or at the head of the queue.
 * `begin` stores the time of its next retry.
 */
export const endOfRequeuedDelay = (keys: ServerKeys, messageId: string, delayMillis: number): DelayEnd => {
  let initialCount: number | undefined
  const check = (tx: Attempt, isMissing = false): ReturnType<Check> =>
    Effect.map(
      allReads([Queue.count(tx, keys.pop), keys.countDetached(tx), Queue.peek(tx, keys, 1)]),
      ([count, locked, [head]]) => {
        if (head?.retryRequests !== undefined) return "retried"
        initialCount ??= count
        const wasDequeued = count !== initialCount || isMissing
        const hasFailingHead = head !== undefined && isFailing(head)
        return wasDequeued && locked === 0 && !hasFailingHead ? "removed" : undefined
      }
    )
  const begin: Check = Effect.fnUntraced(function*(tx) {
    const tail = yield* Queue.peekLast(tx, keys, TAIL_ROWS)
    const item = tail.findLast(({ message }) => Envelopes.tryDecode(message)?.id === messageId)
    const isMissing = item === undefined
    const reason = yield* check(tx, isMissing)
    if (item !== undefined && reason === undefined) {
      const nextRetryMillis = tx.timeMillis + delayMillis
      yield* Queue.updateHeader(tx, item, ({ failure }) => ({ failure: failure && { ...failure, nextRetryMillis } }))
    }
    return reason
  })
  return { key: keys.pop, begin, check }
}
