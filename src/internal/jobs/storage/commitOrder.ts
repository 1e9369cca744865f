/**
 * Gives the jobs that are added without a delay their order in the queue. If they were sorted by time, a producer with
 * a slow clock would overtake jobs that were added earlier. The order is therefore a _versionstamp_: ten bytes that the
 * store gives to each commit, and that grow with every commit. A job that was committed before a transaction began
 * precedes that transaction's jobs.
 *
 * Owner: one transaction attempt.
 *
 * 1. Usually the order is the highest versionstamp that the transaction's snapshot (its read version) can contain. The
 *    transaction learns that version with its first read, at no cost.
 * 2. A transaction that has skipped a read by assuming its result (`hasSpeculated`), such as that a job's id is new,
 *    would need a round trip only for that version. It takes the versionstamp of its own commit instead. Until its body
 *    has ended, its rows and queue entries hold a placeholder, so that the body can still read and change them.
 */
import * as Effect from "effect/Effect"
import { sameValue } from "../../backend/shared/values.ts"
import { writeUint32 } from "../../base/encoding/fixedWidth.ts"
import type { Attempt } from "../../store/transaction/attempt/attempt.ts"

export const ORDER_BYTES = 10

/**
 * Sorts after every real versionstamp. Its last byte is not 0xff, because a key cannot contain a versionstamp with all
 * bits set.
 */
const PLACEHOLDER = new Uint8Array(ORDER_BYTES).fill(0xff).fill(0xfe, -1)

/** The order of a job that goes to the head of its queue. */
export const FIRST_ORDER = new Uint8Array(ORDER_BYTES)

/** Returns the order of a job that this transaction queues. */
export const currentOrder = (tx: Attempt): Effect.Effect<Uint8Array> =>
  tx.hasSpeculated ? Effect.succeed(PLACEHOLDER) : Effect.mapEager(tx.readVersion, (version) => {
    const order = new Uint8Array(ORDER_BYTES).fill(0xff)
    writeUint32(order, 0, Number(version >> 32n))
    writeUint32(order, 4, Number(BigInt.asUintN(32, version)))
    return order
  })

export const isPlaceholder = (order: Uint8Array | undefined): boolean => sameValue(order, PLACEHOLDER)

/** Has the commit replace the placeholder that ends a row, unless the body has since written another row there. */
export const stampRow = (tx: Attempt, key: Uint8Array): void => {
  tx.beforeCommit.push(() => {
    const row = tx.hasSet(key) ? tx.applyWrites(key, undefined) : undefined
    if (isPlaceholder(row?.subarray(-ORDER_BYTES))) tx.setVersionstampedValue(key, row!, row!.length - ORDER_BYTES)
  })
}

/** Has the commit replace the placeholder at `position` in a queue entry, unless the body has since cleared the entry. */
export const stampEntry = (tx: Attempt, key: Uint8Array, position: number): void => {
  tx.beforeCommit.push(() => tx.stampKey(key, position))
}
