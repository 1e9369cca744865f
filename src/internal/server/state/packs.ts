/**
 * Packs: rows that each hold many rows of a state. A transaction counts every written key three times against its size
 * limit, so a state with many small rows cannot be rewritten row by row. Its rows are then written in packs, at about
 * the cost of their bytes. The key of a pack is `<prefix> 3 <number>`, and `packFormat.ts` describes its value.
 *
 * 1. Each row of a state is either stored under its own key or in exactly one pack.
 * 2. The rows of the packs are in key order, within a pack and from one pack to the next.
 * 3. A write removes the rows that it changes from their packs, so later changes of those rows rewrite no pack.
 */
import type { KeyValue } from "../../../Backend.ts"
import * as Tuple from "../../../Tuple.ts"
import { lowerBound } from "../../base/collections/binarySearch.ts"
import * as Bytes from "../../base/encoding/bytes.ts"
import { unpackOrEmpty } from "../../base/encoding/unpackOrEmpty.ts"
import { isBytes } from "../../base/platform/realms.ts"
import { damaged, PackBuilder, PackCursor } from "./packFormat.ts"

/** The first key element of a pack. Other rows begin with 0, 1 or 2 (`read.ts`), so packs sort last. */
const PACK_TAG = 3

/** The key element that precedes the id of an item of a list or map (`read.ts`). */
const COMPONENTS_TAG = 2

/**
 * An item's id is in both its key and its value, so a pack cuts it out of the value, unless it is shorter than this.
 */
const MIN_CUT_ID_BYTES = 4

/**
 * A pack ends when it has this size. The first change of a packed row rewrites its pack, and so writes about this much.
 */
const PACK_BYTES = 32_000

/** The packs under a long prefix are larger, so that their keys stay a small part of a transaction. */
const PACK_BYTES_PER_PREFIX_BYTE = 100

/** Maximum size of a pack. It is within the value limit. */
const MAX_PACK_BYTES = 98_000

/** A larger row keeps its own key, because a pack would hardly reduce its cost. */
const MAX_PACKED_ROW_BYTES = 60_000

export interface Pack extends KeyValue {
  /** The keys of its rows without the prefix, as latin1 strings. */
  readonly suffixes: ReadonlyArray<string>
}

/** The rows of a state in key order, and the packs in which some of them are stored. */
export interface StateRows {
  readonly rows: ReadonlyArray<KeyValue>
  readonly packs: ReadonlyArray<Pack>
}

/** The keys from `low` up to but excluding `high`, without the prefix. */
export type SuffixRange = readonly [low: string, high: string]

export const NO_PACKS: ReadonlyArray<Pack> = []

export const suffixOf = (key: Uint8Array, prefix: Uint8Array): string => Bytes.toLatin1(key).slice(prefix.length)

/** 0x15 is the tuple type code of the integers from 1 to 255. */
export const isPack = ({ key }: KeyValue, prefix: Uint8Array): boolean =>
  key[prefix.length] === 0x15 && key[prefix.length + 1] === PACK_TAG

/** Returns the id of the innermost item that contains a row, in the bytes that MessagePack has for it. */
const itemIdOf = (suffix: Uint8Array): Uint8Array | undefined => {
  const elements = unpackOrEmpty(suffix)
  const id = elements.findLast((element, index) =>
    index % 2 === 1 && elements[index - 1] === COMPONENTS_TAG && typeof element !== "number"
  )
  if (typeof id === "string") return Buffer.from(id)
  return isBytes(id) ? id : undefined
}

/** Inserts the item id of a key into the value from which it was cut. */
const restoreId = (key: Uint8Array, value: Uint8Array, offset: number): Uint8Array => {
  const id = itemIdOf(key)
  if (id === undefined) throw damaged()
  return Bytes.concat(Bytes.concat(value.subarray(0, offset), id), value.subarray(offset))
}

/** Cuts the item id of a key out of its value, if the value contains it. */
const cutId = (key: Uint8Array, value: Uint8Array): { readonly value: Uint8Array; readonly idOffset?: number } => {
  const id = value.length > MIN_CUT_ID_BYTES ? itemIdOf(key) : undefined
  if (id === undefined || id.length < MIN_CUT_ID_BYTES) return { value }
  const idOffset = Buffer.from(value.buffer, value.byteOffset, value.length).indexOf(id)
  if (idOffset === -1) return { value }
  return { value: Bytes.concat(value.subarray(0, idOffset), value.subarray(idOffset + id.length)), idOffset }
}

/** Returns the rows of a pack, with their keys without the prefix. */
export const decodeRows = (pack: Uint8Array): Array<KeyValue> => {
  const rows: Array<KeyValue> = []
  for (const row = new PackCursor(pack); !row.isAtEnd; row.advance()) {
    const key = row.copyKey()
    const value = Bytes.readonlySlice(pack, row.valueBegin, row.valueEnd)
    rows.push({ key, value: row.idOffset === undefined ? value : restoreId(key, value, row.idOffset) })
  }
  if (rows.length === 0) throw damaged()
  return rows
}

const makePack = (key: Uint8Array, value: Uint8Array, suffixes: ReadonlyArray<string>): Pack => ({
  key: Bytes.detach(key),
  value: Bytes.detach(value),
  suffixes
})

/** Replaces the packs among stored rows with their contents. Throws `CodecError` if rows repeat or are out of order. */
export const unpack = (stored: ReadonlyArray<KeyValue>, prefix: Uint8Array): StateRows => {
  if (stored.length === 0 || !isPack(stored.at(-1)!, prefix)) return { rows: stored, packs: NO_PACKS }
  const rows = stored.filter((row) => !isPack(row, prefix))
  const packs = stored.filter((row) => isPack(row, prefix)).map(({ key, value }) => {
    const packed = decodeRows(value)
    for (const row of packed) rows.push({ key: Bytes.concat(prefix, row.key), value: row.value })
    return makePack(key, value, packed.map((row) => Bytes.toLatin1(row.key)))
  })
  const suffixes = packs.flatMap((pack) => pack.suffixes)
  if (suffixes.some((suffix, index) => index > 0 && suffixes[index - 1]! >= suffix)) throw damaged()
  sortRows(rows)
  if (rows.some(({ key }, index) => index > 0 && Tuple.equalsBytes(rows[index - 1]!.key, key))) throw damaged()
  return { rows, packs }
}

/** Returns the row that would store a pack as the only one under `prefix`. */
export const toPackRow = (prefix: Uint8Array, value: Uint8Array): KeyValue => ({
  key: Tuple.pack([PACK_TAG, 0], prefix),
  value
})

export const sortRows = (rows: Array<KeyValue>): Array<KeyValue> =>
  rows.sort((a, b) => Tuple.compareBytes(a.key, b.key))

/** Returns the rows to store for the ordered rows of a state: its packs, and the rows that are too large for them. */
export const pack = (rows: ReadonlyArray<KeyValue>, prefix: Uint8Array): StateRows => {
  const large: Array<KeyValue> = []
  const groups: Array<{ readonly builder: PackBuilder; readonly suffixes: Array<string>; bytes: number }> = []
  const packBytes = Math.max(PACK_BYTES, PACK_BYTES_PER_PREFIX_BYTE * prefix.length)
  for (const row of rows) {
    const suffix = Bytes.readonlySlice(row.key, prefix.length)
    if (suffix.length + row.value.length > MAX_PACKED_ROW_BYTES) {
      large.push(row)
      continue
    }
    let group = groups.at(-1)
    const { idOffset, value } = cutId(suffix, row.value)
    if (
      group === undefined || group.bytes >= packBytes ||
      group.bytes + group.builder.sizeOf(suffix, 0, value, idOffset) > MAX_PACK_BYTES
    ) {
      group = { builder: new PackBuilder(), suffixes: [], bytes: 0 }
      groups.push(group)
    }
    group.bytes += group.builder.sizeOf(suffix, 0, value, idOffset)
    group.builder.add(suffix, 0, value, idOffset)
    group.suffixes.push(Bytes.toLatin1(suffix))
  }
  const packs = groups.map(({ builder, suffixes }, number) =>
    makePack(Tuple.pack([PACK_TAG, number], prefix), builder.finish(), suffixes)
  )
  return { rows: [...large, ...packs], packs }
}

/** Returns the packs without the rows in `ranges`. An unchanged pack is the same object. */
export const evict = (packs: ReadonlyArray<Pack>, ranges: ReadonlyArray<SuffixRange>): ReadonlyArray<Pack> => {
  const lastSuffixes = packs.map(({ suffixes }) => suffixes.at(-1)!)
  const evicted = new Map<Pack, Set<number>>()
  for (const range of ranges) {
    for (let i = lowerBound(lastSuffixes, range[0]); i < packs.length && packs[i]!.suffixes[0]! < range[1]; i++) {
      const pack = packs[i]!
      forEachIndexIn(pack.suffixes, range, (index) => evicted.set(pack, (evicted.get(pack) ?? new Set()).add(index)))
    }
  }
  return packs.map((pack) => {
    const indexes = evicted.get(pack)
    return indexes === undefined ? pack : withoutRows(pack, indexes)
  })
}

const withoutRows = ({ key, suffixes, value }: Pack, indexes: ReadonlySet<number>): Pack => {
  const row = new PackCursor(value)
  const result = new PackBuilder()
  for (let index = 0; !row.isAtEnd; index++) {
    if (indexes.has(index)) row.advance()
    else result.take(row)
  }
  return makePack(key, result.finish(), suffixes.filter((_, index) => !indexes.has(index)))
}

/** Calls `visit` with the index of each of the sorted `suffixes` that is in the range. */
export const forEachIndexIn = (
  suffixes: ReadonlyArray<string>,
  [low, high]: SuffixRange,
  visit: (index: number) => void
): void => {
  for (let i = lowerBound(suffixes, low); i < suffixes.length && suffixes[i]! < high; i++) visit(i)
}
