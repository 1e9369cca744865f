/**
 * Tracks the latest message of each repeating timer, so that the timer sends no other while it is unhandled. Otherwise
 * a timer that fires every second would add 3,600 messages to a queue that is stuck for an hour. The record holds the
 * message's queue key, under the timer's generation, which is unique each time a timer is set.
 *
 * 1. A message is unhandled while its queue key exists or the message holds the lock. Nothing has to be updated when a
 *    message is handled, dead-lettered or deleted, so no way of removing a message can stop its timer.
 * 2. A message that returns from the lock to the queue gets a new key, which the same transaction records.
 * 3. The record is deleted with its timer.
 */
import * as Effect from "effect/Effect"
import * as Tuple from "../../../../Tuple.ts"
import * as Bytes from "../../../base/encoding/bytes.ts"
import { allReads } from "../../../base/runtime/eager.ts"
import * as Envelopes from "../../../queue/envelope.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import * as Chunks from "../../../store/transaction/operations/chunks.ts"
import { TimerMessageKeys } from "../agenda/timerRows.ts"
import { LockedMessages, type ServerKeys } from "../layout/layout.ts"

/** Size of a packed versionstamp and a chunk suffix. A record of another size is damaged and is ignored. */
const RECORD_BYTES = 17

const recordKey = (keys: ServerKeys, generation: Uint8Array): Uint8Array => TimerMessageKeys.of(keys).pack([generation])

/** Records the key of a message that a repeating timer has enqueued in this transaction. */
export const track = (tx: Attempt, keys: ServerKeys, generation: Uint8Array, item: Chunks.AppendedKey): void =>
  tx.setVersionstampedValue(
    recordKey(keys, generation),
    item.bytes.slice(keys.items.length),
    item.position - keys.items.length
  )

/** Records the new key of a requeued message, if its timer still repeats. */
export const trackRequeued = (
  tx: Attempt,
  keys: ServerKeys,
  generation: Uint8Array,
  item: Chunks.AppendedKey
): Effect.Effect<void> =>
  Effect.map(tx.get(recordKey(keys, generation)), (record) => {
    if (record) track(tx, keys, generation, item)
  })

const isQueued = (tx: Attempt, keys: ServerKeys, generation: Uint8Array): Effect.Effect<boolean> =>
  Effect.flatMap(tx.getCommitted(recordKey(keys, generation)), (record) =>
    record?.length === RECORD_BYTES
      ? Effect.map(tx.getCommitted(Bytes.concat(keys.items, record)), (item) => item !== undefined)
      : Effect.succeed(false))

/** Returns those of the given repeating timers that have an unhandled message. */
export const filterUnhandled = Effect.fnUntraced(function*<Timer extends { readonly generation: Uint8Array }>(
  tx: Attempt,
  keys: ServerKeys,
  timers: ReadonlyArray<Timer>
): Effect.fn.Return<ReadonlyArray<Timer>> {
  if (timers.length === 0) return timers
  const [[locked], queued] = yield* allReads([
    Chunks.peek(tx, LockedMessages.of(keys).bounds(), 1),
    allReads(timers.map(({ generation }) => isQueued(tx, keys, generation)))
  ])
  const holder = locked && Envelopes.tryDecode(locked.bytes)?.timer?.generation
  return timers.filter(({ generation }, i) => queued[i] || (holder && Tuple.equalsBytes(holder, generation)))
})
