/**
 * A queue's length is the difference of two counters, `push` and `pop`. This file deletes them for a server without a
 * state, such as one that has terminated. It has no consumer that would delete them later, so they would stay forever.
 */
import * as Effect from "effect/Effect"
import * as Tuple from "../../../../Tuple.ts"
import { VERSIONSTAMP_BYTES } from "../../../backend/shared/values.ts"
import { allReads } from "../../../base/runtime/eager.ts"
import type { QueueKeys } from "../../../queue/layout.ts"
import * as Queue from "../../../queue/queue.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"

/** Returns the range of the items that were enqueued up to and including a version of the store. */
export const itemsThrough = (keys: QueueKeys, version: bigint): Tuple.KeyRange => {
  const nextStamp = Buffer.alloc(VERSIONSTAMP_BYTES)
  nextStamp.writeBigUInt64BE(version + 1n)
  return { begin: keys.allItems.begin, end: Tuple.pack([new Tuple.Versionstamp(nextStamp)], keys.items) }
}

/**
 * Deletes the counters if the queue is empty. The transaction must have a read conflict on the server's header.
 *
 * The first attempt conflicts with changes of the counters. But setting a timer of a started server raises both, to
 * wake its consumers, so a stream of timers could make every attempt conflict. A retry therefore conflicts with changes
 * of the queue's items instead. A transaction that the application commits itself (`isCallerManaged`) always uses the
 * counters.
 */
export const clearUnusedCounters = Effect.fnUntraced(function*(tx: Attempt, keys: QueueKeys) {
  if (tx.attemptNumber === 1 || tx.isCallerManaged) return yield* Queue.clearCountersIfEmpty(tx, keys)
  const [pushed, popped] = yield* allReads([Queue.count(tx, keys.push), Queue.count(tx, keys.pop)])
  if (pushed === popped) {
    tx.addReadConflict(keys.allItems)
    tx.clear(keys.push)
    tx.clear(keys.pop)
  } else {
    // Only the removal of an item can make the queue empty, so new items need not conflict.
    tx.addReadConflict(itemsThrough(keys, yield* tx.readVersion))
  }
})
