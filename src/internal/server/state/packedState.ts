/**
 * A packed state: all rows of a small state in one value, a pack (`packFormat.ts`). The server's header row holds it in
 * place of those rows, so that a message reads and writes one key instead of many. The rows are the same in both forms,
 * so a cached state is valid for either.
 */
import type { KeyValue } from "../../../Backend.ts"
import * as Tuple from "../../../Tuple.ts"
import * as Bytes from "../../base/encoding/bytes.ts"
import { damaged, PackBuilder, PackCursor } from "./packFormat.ts"
import { decodeRows, isPack } from "./packs.ts"

/** The bytes of the pack, as an array or as a latin1 string. */
export type PackedState = Bytes.CompactValue

/** The packed form of a state that has no rows yet. */
export const NO_ROWS: PackedState = ""

/** Returns the bytes as a string. An array can be a view of a larger buffer, which a cache would then keep alive. */
export const toCachedForm = (packed: PackedState): string =>
  typeof packed === "string" ? packed : Bytes.toLatin1(packed)

/** The prefix of the keys in a packed state. */
export const NO_PREFIX = new Uint8Array(0)

/** A change of the rows from `key` up to `end`, or of the row `key` alone. With a `value`, it sets that row. */
export interface RowChange {
  readonly key: Uint8Array
  readonly end?: Uint8Array | undefined
  readonly value?: Uint8Array | undefined
}

const EMPTY_PACK = new PackBuilder().finish()

const byKey = (a: RowChange, b: RowChange): number => Tuple.compareBytes(a.key, b.key)

/**
 * Applies changes to a packed state, in one pass over its bytes. The keys of the changes have a prefix of
 * `prefixLength` bytes. A row that one change sets is kept, even if another clears its key. Throws `CodecError` if the
 * pack is damaged. It runs for every change of the state, so it stores the new values as they are, although the format
 * could shorten a value that repeats a part of its key.
 */
export const repack = (packed: PackedState, changes: ReadonlyArray<RowChange>, prefixLength: number): PackedState => {
  const row = new PackCursor(packed === NO_ROWS ? EMPTY_PACK : Bytes.fromCompact(packed))
  const result = new PackBuilder()
  for (const { end, key, value } of changes.toSorted(byKey)) {
    while (row.compare(key, prefixLength) < 0) result.take(row)
    if (row.compare(key, prefixLength) === 0) row.advance()
    if (end !== undefined) row.skipTo(end, prefixLength)
    if (value !== undefined) result.add(key, prefixLength, value)
  }
  while (!row.isAtEnd) result.take(row)
  return result.finish()
}

/** Returns the ordered rows of a packed state, with their keys under `prefix`. Throws `CodecError` if it is damaged. */
export const unpackState = (packed: PackedState, prefix: Uint8Array = NO_PREFIX): Array<KeyValue> => {
  if (packed === NO_ROWS) return []
  const rows = decodeRows(Bytes.fromCompact(packed))
  const isOutOfOrder = rows.some((row, index) => index > 0 && byKey(rows[index - 1]!, row) >= 0)
  // A pack never contains another pack. The key of such a row would sort last.
  if (isOutOfOrder || isPack(rows.at(-1)!, NO_PREFIX)) throw damaged()
  return prefix === NO_PREFIX ? rows : rows.map(({ key, value }) => ({ key: Bytes.concat(prefix, key), value }))
}
