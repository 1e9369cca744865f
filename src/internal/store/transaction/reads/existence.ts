/**
 * Reads that depend only on whether a row exists, and so do not conflict with the transactions that change it. For
 * example, an `add` that is ignored because its job exists need not run again when a worker claims that job.
 *
 * Such a read must still conflict with the row's removal. The store detects conflicts only by key, so each row has a
 * second key, its _removal key_. A reader that finds the row declares a conflict on that key, and `removeRow` clears
 * it, which counts as a write. Nothing is ever stored under a removal key.
 *
 * 1. A read that finds no row conflicts with any write of it. A read that finds one conflicts only with a write of its
 *    removal key.
 * 2. A row that is read in this way is one of the library's, and is removed only with `removeRow` or with its tenant.
 *    Any other removal would go unnoticed.
 * 3. No transaction may really read a removal key, so these keys have a prefix of their own. For a key that an attempt
 *    has read, the SQLite backend reports another process's write as a conflict only if the value has changed. A
 *    removal key is absent both before and after it is cleared, so reading it would hide the conflict.
 * 4. Inside the application's own SQL transaction, conflicts are always found by comparing values. Its COMMIT therefore
 *    checks instead that the `foundRows` are still there (`userTransaction/callReader.ts`).
 */
import * as Effect from "effect/Effect"
import * as Tuple from "../../../../Tuple.ts"
import * as Bytes from "../../../base/encoding/bytes.ts"
import { singleKeyRange } from "../../../base/encoding/singleKey.ts"
import type { Attempt } from "../attempt/attempt.ts"

/** After the tenant's prefix, the library's keys begin with the element 1. A removal key has 2 in its place. */
const REMOVAL_KEY_ELEMENT = Tuple.pack([2])

const removalKeyOf = (tx: Attempt, key: Uint8Array): Uint8Array => {
  const removalKey = Uint8Array.from(key)
  removalKey.set(REMOVAL_KEY_ELEMENT, tx.prefix.length)
  return removalKey
}

const FOUND_ROWS = Symbol.for("effect-dgen/transaction/foundRows")

/** Returns the keys of the rows that `readExistence` has found, by their removal keys. Both are latin1 strings. */
export const foundRows = (tx: Attempt): Map<string, string> => tx.getOrCreateLocal(FOUND_ROWS, () => new Map())

/** Reads a row for a caller whose result and writes depend only on whether it exists. */
export const readExistence = (tx: Attempt, key: Uint8Array): Effect.Effect<Uint8Array | undefined> =>
  Effect.flatMapEager(tx.get(key, "snapshot"), (value) => {
    // The cache answers this read, which adds the conflict.
    if (value === undefined) return tx.get(key)
    const removalKey = removalKeyOf(tx, key)
    tx.addReadConflict(singleKeyRange(removalKey))
    foundRows(tx).set(Bytes.toLatin1(removalKey), Bytes.toLatin1(key))
    return Effect.succeed(value)
  })

/** Clears a row, and makes the transactions that have found it conflict. */
export const removeRow = (tx: Attempt, key: Uint8Array): void => {
  tx.clear(key)
  tx.clear(removalKeyOf(tx, key))
}
