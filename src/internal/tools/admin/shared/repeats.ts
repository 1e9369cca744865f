/**
 * Recognizes a *repeat*: a message that was sent again with the idempotency key of an earlier one, for example after a lost
 * response. The server handles only one of the two. But both can be in its queue and in the audit trail, where they would look like
 * two bookings.
 */
import * as Effect from "effect/Effect"
import { allReads } from "../../../base/runtime/eager.ts"
import { type Envelope, tryDecode } from "../../../queue/envelope.ts"
import * as Queue from "../../../queue/queue.ts"
import { hasFailed, isLive, Records } from "../../../server/storage/idempotency/records.ts"
import type { ServerKeys } from "../../../server/storage/layout/layout.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"

/** Queued keys have no index, so an earlier message is looked for among this many rows at the end of the queue. */
const MAX_EXAMINED_ROWS = 1_000

/** Returns whether the server has handled another message with this key, or is handling one. */
const isKeyTaken = (tx: Attempt, keys: ServerKeys, { key, lockCount }: Pick<Envelope, "key" | "lockCount">) =>
  // A message that has held the lock has written the record itself.
  key === undefined || lockCount !== undefined ? Effect.succeed(false) : Effect.map(
    Records.of(keys).get(tx, [key], "snapshot"),
    (record) => record !== undefined && isLive(record, tx.timeMillis) && !hasFailed(record)
  )

/** Returns for each of some consecutive messages whether it repeats an earlier one of them, or one that has left the queue. */
export const findRepeats = (
  tx: Attempt,
  keys: ServerKeys,
  items: ReadonlyArray<Queue.Item>
): Effect.Effect<ReadonlyArray<boolean>> => {
  const seen = new Set<string>()
  return allReads(items.map(({ message }) => {
    const envelope = tryDecode(message)
    if (envelope?.key === undefined) return Effect.succeed(false)
    if (seen.has(envelope.key)) return Effect.succeed(true)
    seen.add(envelope.key)
    return isKeyTaken(tx, keys, envelope)
  }))
}

/** Returns whether a message with this key, if it were sent now, would be a repeat. */
export const wouldRepeat = Effect.fnUntraced(function*(tx: Attempt, keys: ServerKeys, key: string) {
  if (yield* isKeyTaken(tx, keys, { key })) return true
  return (yield* Queue.peekLast(tx, keys, MAX_EXAMINED_ROWS)).some(({ message }) => tryDecode(message)?.key === key)
})
