/**
 * Defines the key layout of a server's state, and parses its rows into a tree. A state is split into many rows, so that
 * a change of one field or list item does not rewrite all of it. Each part has one of three forms, named as in dgen:
 *
 * - a _term_ is one encoded value
 * - _assigns_ are an object, stored entry by entry
 * - _components_ are a list or a map, stored item by item. An item has an id, and an _order key_ by which it sorts
 *
 * A part's keys contain the tag 0, 1 or 2 for its form. A state is therefore read as it was written, even if the schema
 * has changed since.
 *
 * ```
 * <prefix> 0 <i> <n>          term: its MessagePack encoding, as a chunked value
 * <prefix> 1                  assigns: layout marker, present even without entries
 * <prefix> 1 <key> ...        entry: a term, assigns or components
 * <prefix> 2                  components: layout marker, present even without items
 * <prefix> 2 <id>             order key of an item
 * <prefix> 2 <id> ...         item: a term, assigns or components
 * <prefix> 3 <number>         a pack of rows, only at the top level (`packs.ts`)
 * ```
 *
 * A _layout marker_ is a row with an empty value, which tells an empty object or list from a missing one.
 *
 * A key or an id with a lone surrogate is stored as WTF-8 in a byte string, because a tuple's strings are UTF-8.
 *
 * A pack is one value that holds many of the other rows. An item's order key and value are adjacent, so one range
 * covers both. Rows that do not follow this layout, or that are inconsistent with each other, are rejected.
 */
import * as Result from "effect/Result"
import type { KeyValue } from "../../../Backend.ts"
import * as Tuple from "../../../Tuple.ts"
import { getOrCreate } from "../../base/collections/getOrCreate.ts"
import * as Bytes from "../../base/encoding/bytes.ts"
import { CodecError, type Path, Unstorable } from "../../base/encoding/codecError.ts"
import { decodeMsgpack, setOwnProperty } from "../../base/encoding/msgpack.ts"
import { packTransient } from "../../base/encoding/transientKeys.ts"
import { decodeWtf8, encodeWtf8 } from "../../base/encoding/wtf8.ts"
import { isBytes } from "../../base/platform/realms.ts"
import * as Chunks from "../../store/transaction/operations/chunks.ts"
import { isOrderKey } from "./fractionalIndex.ts"
import { unpack } from "./packs.ts"

const TERM = 0
const ASSIGNS = 1
const COMPONENTS = 2

/**
 * Maximum nesting depth of stored keys. It is far above the depth of any storage plan, and keeps corrupt data from
 * overflowing the stack.
 */
const MAX_DEPTH = 64

// --- keys ---

export const termKey = (prefix: Uint8Array): Uint8Array => packTransient([TERM], prefix)
export const assignsKey = (prefix: Uint8Array): Uint8Array => Tuple.pack([ASSIGNS], prefix)
export const componentsKey = (prefix: Uint8Array): Uint8Array => Tuple.pack([COMPONENTS], prefix)

/** Returns the key prefix of an entry. Throws `CodecError` if `name` cannot be packed into a key. */
export const entryPrefix = (prefix: Uint8Array, name: string, path: Path): Uint8Array =>
  childPrefix(prefix, ASSIGNS, name, path)

/** Returns the key prefix of an item. The item's order key is stored at the prefix itself. */
export const itemPrefix = (prefix: Uint8Array, id: string, path: Path): Uint8Array =>
  childPrefix(prefix, COMPONENTS, id, path)

/** Returns the tuple element that represents an entry's name or an item's id. */
export const toElement = (name: string): Tuple.Element => name.isWellFormed() ? name : encodeWtf8(name)

const childPrefix = (prefix: Uint8Array, tag: number, name: string, path: Path): Uint8Array => {
  try {
    return packTransient([tag, toElement(name)], prefix)
  } catch (cause) {
    throw new Unstorable(path, `the name cannot be used in a key: ${(cause as Tuple.TupleError).message}`)
  }
}

/** Returns the size of a row of the state at `prefix`, whether or not it is packed. */
export const rowSize = (prefix: Uint8Array, key: Uint8Array, valueLength: number): number =>
  key.length - prefix.length + valueLength

/** The discount in `itemSize` stops at this size, so that the size of a state also bounds the number of its rows. */
const MIN_DISCOUNTED_ITEM_BYTES = 60

/** An item with a longer store key gets no discount, because outside a pack such a key costs more than its size. */
const MAX_DISCOUNTED_KEY_BYTES = 256

/**
 * Returns what a list item counts towards the size of a state, which is limited. Unpacked, the item's id occurs three
 * times: in the key of the row with its order key (`keyBytes` long), in the keys of its value, and in the value itself.
 * But a pack stores the id only once (`packs.ts`). So that the id does not count three times, the first and the last
 * occurrence are subtracted, as a _discount_.
 */
export const itemSize = (keyBytes: number, id: string, order: string, valueSize: number): number => {
  const full = keyBytes + order.length + valueSize
  return full <= MIN_DISCOUNTED_ITEM_BYTES || keyBytes > MAX_DISCOUNTED_KEY_BYTES
    ? full
    : Math.max(MIN_DISCOUNTED_ITEM_BYTES, full - keyBytes - Buffer.byteLength(id))
}

// --- reading ---

/** The parsed rows under one prefix. `size` is what they add to the size of the state. */
export type StoredNode = StoredTerm | StoredAssigns | StoredComponents
export interface StoredTerm {
  readonly tag: typeof TERM
  size: number
  readonly chunks: Array<KeyValue>
  /** The decoded chunks, cached by `toJson`. */
  json: unknown
}
export interface StoredAssigns {
  readonly tag: typeof ASSIGNS
  size: number
  hasLayoutMarker: boolean
  readonly entries: Map<string, NodeRef>
}
export interface StoredComponents {
  readonly tag: typeof COMPONENTS
  size: number
  hasLayoutMarker: boolean
  readonly items: Map<string, StoredItem>
}

/** A mutable reference to a node, which is set when the node's first row is parsed. */
export interface NodeRef {
  stored: StoredNode | undefined
}
export interface StoredItem extends NodeRef {
  order: string | undefined
  /** The size of the key that holds `order`. */
  keyBytes: number
}

/** Parses the rows under `prefix` into a tree. Throws `CodecError` if they do not follow the layout. */
export const parseRows = (rows: ReadonlyArray<KeyValue>, prefix: Uint8Array): StoredNode => {
  const root: NodeRef = { stored: undefined }
  insertRows(root, unpack(rows, prefix).rows, prefix)
  return completeTree(root)
}

/** Adds rows that are not packed to a tree. Returns the term of each row that belongs to one. */
export const insertRows = (root: NodeRef, rows: ReadonlyArray<KeyValue>, prefix: Uint8Array) =>
  rows.map((row) => {
    const elements = Tuple.unpackResult(row.key, prefix.length)
    if (Result.isFailure(elements)) throw new CodecError([], "invalid key in the stored state")
    return insertRow(root, elements.success, row, rowSize(prefix, row.key, row.value.length))
  })

export const completeTree = (root: NodeRef): StoredNode => {
  addChildSizes(root.stored)
  return root.stored!
}

/** Completes the size of a node, which so far counts only its own rows, and returns it. */
const addChildSizes = (node: StoredNode | undefined): number => {
  if (node === undefined) return 0
  if (node.tag === ASSIGNS) {
    for (const { stored } of node.entries.values()) node.size += addChildSizes(stored)
  }
  if (node.tag === COMPONENTS) {
    for (const [id, item] of node.items) {
      node.size += itemSize(item.keyBytes, id, item.order ?? "", addChildSizes(item.stored))
    }
  }
  return node.size
}

const insertRow = (root: NodeRef, elements: ReadonlyArray<Tuple.Element>, row: KeyValue, size: number) => {
  const { value } = row
  const path: Array<string> = []
  let ref = root
  for (let index = 0; path.length <= MAX_DEPTH; index += 2) {
    const tag = elements[index]
    ref.stored ??= emptyNode(tag, path)
    const { stored } = ref
    if (stored.tag !== tag) throw new CodecError(path, "the value is stored in two layouts at once")
    const element = elements[index + 1]
    const isLast = elements.length === index + 2
    if (stored.tag === TERM) {
      if (!Chunks.isSuffix(elements.slice(index + 1))) throw new CodecError(path, "invalid key in the stored state")
      stored.chunks.push(row)
      stored.json = undefined
      stored.size += size
      return stored
    }
    if (elements.length === index + 1) {
      if (value.length > 0) throw new CodecError(path, "a layout marker has a non-empty value")
      stored.hasLayoutMarker = true
      stored.size += size
      return
    }
    const name = isBytes(element) ? decodeWtf8(element) : element
    if (typeof name !== "string") throw new CodecError(path, "invalid key in the stored state")
    path.push(name)
    if (stored.tag === ASSIGNS) ref = getOrCreate(stored.entries, name, () => ({ stored: undefined }))
    else {
      const item = getOrCreate(stored.items, name, () => ({ stored: undefined, order: undefined, keyBytes: 0 }))
      if (isLast) {
        item.order = Bytes.toLatin1(value)
        item.keyBytes = size - value.length
        return
      }
      ref = item
    }
    if (isLast) throw new CodecError(path, "invalid key in the stored state")
  }
  throw new CodecError(path, `entries are nested more than ${MAX_DEPTH} levels deep`)
}

const emptyNode = (tag: Tuple.Element | undefined, path: Path): StoredNode => {
  switch (tag) {
    case TERM:
      return { tag, size: 0, chunks: [], json: undefined }
    case ASSIGNS:
      return { tag, size: 0, hasLayoutMarker: false, entries: new Map() }
    case COMPONENTS:
      return { tag, size: 0, hasLayoutMarker: false, items: new Map() }
    default:
      throw new CodecError(path, "invalid key in the stored state")
  }
}

/** Returns the items of stored components, sorted by order key. */
export const itemsInOrder = (
  stored: StoredComponents,
  path: Path
): ReadonlyArray<{ readonly id: string; readonly order: string; readonly stored: StoredNode }> => {
  const items = Array.from(stored.items, ([id, item]) => {
    const { order, stored } = item
    if (order === undefined || !isOrderKey(order)) throw new CodecError([...path, id], "an item has no valid order key")
    if (stored === undefined) throw new CodecError([...path, id], "an order key has no item")
    return { id, order, stored }
  })
  items.sort((a, b) => a.order < b.order ? -1 : 1)
  for (let i = 1; i < items.length; i++) {
    if (items[i]!.order === items[i - 1]!.order) {
      throw new CodecError([...path, items[i]!.id], "two items have the same order key")
    }
  }
  return items
}

/** Assembles a stored tree into the JSON value that it would have if it were stored as a single term. */
export const toJson = (stored: StoredNode, path: Path): unknown => {
  if (stored.tag === TERM) {
    if (stored.json !== undefined) return stored.json
    const { bytes, problem } = Chunks.join(stored.chunks)
    if (problem !== undefined) throw new CodecError(path, `the value is damaged: ${problem}`)
    stored.json = decodeMsgpack(bytes, path)
    return stored.json
  }
  if (!stored.hasLayoutMarker) throw new CodecError(path, "entries are stored without their layout marker")
  if (stored.tag === COMPONENTS) {
    return itemsInOrder(stored, path).map((item) => toJson(item.stored, [...path, item.id]))
  }
  const out: Record<string, unknown> = {}
  for (const [name, entry] of stored.entries) setOwnProperty(out, name, toJson(entry.stored!, [...path, name]))
  return out
}

export const isTerm = (stored: StoredNode): stored is StoredTerm => stored.tag === TERM
export const isAssigns = (stored: StoredNode): stored is StoredAssigns => stored.tag === ASSIGNS
