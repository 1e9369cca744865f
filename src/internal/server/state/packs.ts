/**
 * Packs: rows that each hold many rows of a state. A transaction counts every written key three times, so a state with
 * many small rows cannot be rewritten row by row. Its rows are then written in packs, at about the cost of their bytes.
 *
 * ```
 * <prefix> 3 <number>    MessagePack: [shared, rest of the key, id offset?, value, shared, ...]
 * ```
 *
 * Keys exclude the prefix, and are front-coded: `shared` is the number of leading bytes that a key has in common with
 * the previous one. In a state with many rows, this saves about as much as MessagePack adds, or more. If a value
 * contains the id of its item, which is also in its key, the id is cut out of the value at `id offset`.
 *
 * 1. Each row of a state is either stored under its own key or in exactly one pack.
 * 2. The rows of the packs are in key order, within a pack and from one pack to the next.
 * 3. A write removes the rows that it changes from their packs, so later changes of those rows cost what they always do.
 */
import type { KeyValue } from "../../../Backend.ts"
import * as Tuple from "../../../Tuple.ts"
import * as Bytes from "../../base/encoding/bytes.ts"
import { CodecError } from "../../base/encoding/codecError.ts"
import { decodeMsgpack, encodeMsgpack } from "../../base/encoding/msgpack.ts"
import { unpackOrEmpty } from "../../base/encoding/unpackOrEmpty.ts"
import { isBytes } from "../../base/runtime/realms.ts"

/** It sorts after the tags of `read.ts`. */
const PACK_TAG = 3

/** The tag of components in `read.ts`. */
const COMPONENTS_TAG = 2

/** Cutting a shorter id out of its value would hardly save a byte. */
const MIN_CUT_ID_BYTES = 4

/** A pack ends when it has this size. It is what the first change of a packed row adds to a write. */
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

export const damaged = () => new CodecError([], "a pack of rows is damaged")

/** Returns the id of the innermost item that contains a row, in the bytes that MessagePack has for it. */
const itemIdOf = (suffix: Uint8Array): Uint8Array | undefined => {
  const elements = unpackOrEmpty(suffix)
  const id = elements.findLast((element, index) =>
    index % 2 === 1 && elements[index - 1] === COMPONENTS_TAG && typeof element !== "number"
  )
  if (typeof id === "string") return Buffer.from(id)
  return isBytes(id) ? id : undefined
}

const isOffset = (offset: number, bytes: Uint8Array): boolean =>
  Number.isInteger(offset) && offset >= 0 && offset <= bytes.length

/** Inserts the item id of a key into the value from which it was cut. */
const restoreId = (key: Uint8Array, value: Uint8Array, offset: number): Uint8Array => {
  const id = itemIdOf(key)
  if (id === undefined || !isOffset(offset, value)) throw damaged()
  return Bytes.concat(Bytes.concat(value.subarray(0, offset), id), value.subarray(offset))
}

/** Returns the keys without the prefix and the values of a pack, alternately. */
export const decodeParts = (pack: Uint8Array): ReadonlyArray<Uint8Array> => {
  const coded = decodeMsgpack(pack, [], "views")
  if (!Array.isArray(coded) || coded.length === 0) throw damaged()
  const parts: Array<Uint8Array> = []
  let key: Uint8Array = new Uint8Array(0)
  let index = 0
  while (index < coded.length) {
    const shared = coded[index]
    const rest = coded[index + 1]
    const idOffset: number | undefined = typeof coded[index + 2] === "number" ? coded[index + 2] : undefined
    const valueIndex = idOffset === undefined ? index + 2 : index + 3
    const value: unknown = coded[valueIndex]
    if (!isOffset(shared, key) || !isBytes(rest) || !isBytes(value)) throw damaged()
    key = Bytes.concat(Bytes.readonlySlice(key, 0, shared), rest)
    parts.push(key, idOffset === undefined ? value : restoreId(key, value, idOffset))
    index = valueIndex + 1
  }
  return parts
}

type CodedRow = ReadonlyArray<number | Uint8Array>

/** Returns the number of leading bytes that a key has in common with the previous one. */
const countShared = (key: Uint8Array, previous: Uint8Array | undefined): number => {
  let shared = 0
  while (shared < key.length && key[shared] === previous?.[shared]) shared++
  return shared
}

const encodeRow = (key: Uint8Array, value: Uint8Array, previous: Uint8Array | undefined): CodedRow => {
  const shared = countShared(key, previous)
  const rest = Bytes.readonlySlice(key, shared)
  const id = value.length > MIN_CUT_ID_BYTES ? itemIdOf(key) : undefined
  const offset = id === undefined || id.length < MIN_CUT_ID_BYTES
    ? -1
    : Buffer.from(value.buffer, value.byteOffset, value.length).indexOf(id)
  return offset === -1
    ? [shared, rest, value]
    : [shared, rest, offset, Bytes.concat(value.subarray(0, offset), value.subarray(offset + id!.length))]
}

/** MessagePack needs one byte for a number below 128, and at most three for any other number or length in a pack. */
const partBytes = (part: number | Uint8Array): number => {
  if (typeof part !== "number") return part.length + 3
  return part < 128 ? 1 : 3
}

/** Returns an upper bound for the size of a row in a pack. */
const codedBytes = (row: CodedRow): number => row.reduce<number>((sum, part) => sum + partBytes(part), 0)

const encodeParts = (parts: ReadonlyArray<Uint8Array>): Uint8Array =>
  encodeMsgpack(parts.flatMap((key, i) => i % 2 === 0 ? encodeRow(key, parts[i + 1]!, parts[i - 2]) : []), [])

const makePack = (key: Uint8Array, parts: ReadonlyArray<Uint8Array>, value = encodeParts(parts)): Pack => ({
  key: Bytes.detach(key),
  value: Bytes.detach(value),
  suffixes: parts.filter((_, index) => index % 2 === 0).map(Bytes.toLatin1)
})

/** Replaces the packs among stored rows with their contents. Throws `CodecError` if rows repeat or are out of order. */
export const unpack = (stored: ReadonlyArray<KeyValue>, prefix: Uint8Array): StateRows => {
  if (stored.length === 0 || !isPack(stored.at(-1)!, prefix)) return { rows: stored, packs: NO_PACKS }
  const rows = stored.filter((row) => !isPack(row, prefix))
  const packs = stored.filter((row) => isPack(row, prefix)).map(({ key, value }) => {
    const parts = decodeParts(value)
    for (let i = 0; i < parts.length; i += 2) rows.push({ key: Bytes.concat(prefix, parts[i]!), value: parts[i + 1]! })
    return makePack(key, parts, value)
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
  const groups: Array<{ readonly parts: Array<Uint8Array>; readonly coded: Array<CodedRow[number]>; bytes: number }> =
    []
  const packBytes = Math.max(PACK_BYTES, PACK_BYTES_PER_PREFIX_BYTE * prefix.length)
  for (const row of rows) {
    const suffix = Bytes.readonlySlice(row.key, prefix.length)
    if (suffix.length + row.value.length > MAX_PACKED_ROW_BYTES) {
      large.push(row)
      continue
    }
    let group = groups.at(-1)
    let coded = encodeRow(suffix, row.value, group?.parts.at(-2))
    if (group === undefined || group.bytes >= packBytes || group.bytes + codedBytes(coded) > MAX_PACK_BYTES) {
      group = { parts: [], coded: [], bytes: 0 }
      groups.push(group)
      coded = encodeRow(suffix, row.value, undefined)
    }
    group.parts.push(suffix, row.value)
    group.coded.push(...coded)
    group.bytes += codedBytes(coded)
  }
  const packs = groups.map(({ coded, parts }, number) =>
    makePack(Tuple.pack([PACK_TAG, number], prefix), parts, encodeMsgpack(coded, []))
  )
  return { rows: [...large, ...packs], packs }
}

/** Returns the packs without the rows in `ranges`. An unchanged pack is the same object. */
export const evict = (packs: ReadonlyArray<Pack>, ranges: ReadonlyArray<SuffixRange>): ReadonlyArray<Pack> => {
  const lastSuffixes = packs.map(({ suffixes }) => suffixes.at(-1)!)
  const evicted = new Map<Pack, Set<number>>()
  for (const range of ranges) {
    for (let i = Bytes.lowerBound(lastSuffixes, range[0]); i < packs.length && packs[i]!.suffixes[0]! < range[1]; i++) {
      const pack = packs[i]!
      forEachIndexIn(pack.suffixes, range, (index) => evicted.set(pack, (evicted.get(pack) ?? new Set()).add(index)))
    }
  }
  return packs.map((pack) => {
    const indexes = evicted.get(pack)
    return indexes === undefined
      ? pack
      : makePack(pack.key, decodeParts(pack.value).filter((_, index) => !indexes.has(Math.floor(index / 2))))
  })
}

/** Calls `visit` with the index of each of the sorted `suffixes` that is in the range. */
export const forEachIndexIn = (
  suffixes: ReadonlyArray<string>,
  [low, high]: SuffixRange,
  visit: (index: number) => void
): void => {
  for (let i = Bytes.lowerBound(suffixes, low); i < suffixes.length && suffixes[i]! < high; i++) visit(i)
}
