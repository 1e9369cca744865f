/**
 * Gives the jobs that are added without a delay their order in the queue. The order is a versionstamp, so it does not
 * depend on the producers' clocks: a job that was committed before a transaction began precedes that transaction's
 * jobs.
 *
 * Owner: one transaction attempt.
 *
 * 1. A transaction usually takes the highest versionstamp of its read version, which comes with its reads.
 * 2. A transaction that has assumed the result of a read (`hasSpeculated`), such as that a job's id is new, would need
 *    a round trip only for the read version. It takes its commit's versionstamp instead. Its rows and queue entries
 *    hold a placeholder until its body has ended, so that the body can still read and change them.
 */
import * as Effect from "effect/Effect"
import { sameValue } from "../../backend/shared/values.ts"
import * as Bytes from "../../base/encoding/bytes.ts"
import type { Attempt } from "../../store/transaction/attempt/attempt.ts"

export const ORDER_BYTES = 10

/** It follows every real versionstamp. All bits set would mean an incomplete one, which a key cannot contain. */
const PLACEHOLDER = new Uint8Array(ORDER_BYTES).fill(0xff).fill(0xfe, -1)

/** The order of a job that goes to the head of its queue. */
export const FIRST_ORDER = new Uint8Array(ORDER_BYTES)

export const currentOrder = (tx: Attempt): Effect.Effect<Uint8Array> =>
  tx.hasSpeculated ? Effect.succeed(PLACEHOLDER) : Effect.mapEager(tx.readVersion, (version) => {
    const order = new Uint8Array(ORDER_BYTES).fill(0xff)
    Bytes.writeUint32(order, 0, Number(version >> 32n))
    Bytes.writeUint32(order, 4, Number(BigInt.asUintN(32, version)))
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
