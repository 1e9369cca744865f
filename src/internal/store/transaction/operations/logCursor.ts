/**
 * Appends to a log, a range whose keys begin with a versionstamp, and reads it from a cursor. Versionstamps grow in
 * commit order, so writers need no shared counter, and a reader only has to remember its last key.
 */
import * as Effect from "effect/Effect"
import type { KeyValue } from "../../../../Backend.ts"
import * as Tuple from "../../../../Tuple.ts"
import { viewAt } from "../../../base/encoding/fixedWidth.ts"
import { keyAfter } from "../../../base/encoding/singleKey.ts"
import * as Ranges from "../../../base/encoding/tuple/ranges.ts"
import { packStampedTuple } from "../../../base/encoding/tuple/writer.ts"
import { unpackOrEmpty } from "../../../base/encoding/unpackOrEmpty.ts"
import type { Attempt } from "../attempt/attempt.ts"

/** Returns the key of a new entry, which follows those of earlier commits and those that `tx` has already appended. */
export const nextEntryKey = (
  tx: Attempt,
  prefix: Uint8Array
): { readonly bytes: Uint8Array; readonly position: number } =>
  packStampedTuple([Tuple.Versionstamp.incomplete(tx.nextUserVersion() & 0xffff)], prefix)

/**
 * Returns at most `limit` rows that follow `cursor`, with a snapshot read. The cursor is the last key that was read, or
 * `prefix` at the start of the log.
 *
 * Returns `undefined` if the cursor is invalid, because new rows could sort before it. That happens if its key is
 * damaged, or if the store has lost commits in a failover or a restore and assigns their versions again.
 */
export const readAfter = (
  tx: Attempt,
  prefix: Uint8Array,
  cursor: Uint8Array,
  limit: number
): Effect.Effect<ReadonlyArray<KeyValue> | undefined> =>
  Effect.flatMapEager(tx.getRange(keyAfter(cursor), Ranges.endOf(prefix), { limit, snapshot: true }), (rows) => {
    if (rows.length > 0 || cursor.length === prefix.length) return Effect.succeed(rows)
    const stamp = unpackOrEmpty(cursor, prefix)[0]
    if (!(stamp instanceof Tuple.Versionstamp)) return Effect.undefined
    const cursorVersion = viewAt(stamp.bytes, 0).getBigUint64(0)
    return Effect.mapEager(tx.readVersion, (version) => version < cursorVersion ? undefined : rows)
  })
