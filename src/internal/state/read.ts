/**
 * How a state lies in the store, and what of it is read. The tag in a key says how to read what is below it, so a state
 * is read as it was written, whatever the schema says by now.
 *
 * ```
 * <prefix> 0 <n>              a term: piece n of its MessagePack
 * <prefix> 1                  assigns: there are some, perhaps without entries
 * <prefix> 1 <key> ...        an entry: any of these three
 * <prefix> 2                  components: there are some, perhaps without items
 * <prefix> 2 <id>             an item's place among the others: its order key
 * <prefix> 2 <id> ...         an item: any of these three
 * ```
 *
 * An item's place and its value lie together, so that one range holds both. Rows that this layout does not have, and
 * rows that do not fit together, are refused.
 */
import * as Result from "effect/Result"
import type { KeyValue } from "../../Backend.ts"
import * as Tuple from "../../Tuple.ts"
import * as Bytes from "../encoding/bytes.ts"
import { type Path, CodecError } from "../encoding/codecError.ts"
import { setOwnProperty, decodeMsgpack } from "../encoding/msgpack.ts"
import { isOrderKey } from "./fractionalIndex.ts"

const TERM = 0
const ASSIGNS = 1
const COMPONENTS = 2

/** Far above what a plan nests; bytes from outside must not choose the depth of the stack. */
const MAX_DEPTH = 64

// --- keys ---

export const chunkKey = (prefix: Uint8Array, chunk: number): Uint8Array => Tuple.pack([TERM, chunk], prefix)
export const assignsKey = (prefix: Uint8Array): Uint8Array => Tuple.pack([ASSIGNS], prefix)
export const componentsKey = (prefix: Uint8Array): Uint8Array => Tuple.pack([COMPONENTS], prefix)

/** Where an entry lies; a name that no key can hold is refused. */
export const entryPrefix = (prefix: Uint8Array, name: string, path: Path): Uint8Array =>
  childPrefix(prefix, ASSIGNS, name, path)

/** Where an item lies, and the key of its place. */
export const itemPrefix = (prefix: Uint8Array, id: string, path: Path): Uint8Array =>
  childPrefix(prefix, COMPONENTS, id, path)

const childPrefix = (prefix: Uint8Array, tag: number, name: string, path: Path): Uint8Array => {
  const packed = Tuple.packResult([tag, name], prefix)
  if (Result.isFailure(packed)) throw new CodecError(path, `it cannot be a key: ${packed.failure.message}`)
  return packed.success
}

// --- reading ---

/** What lies below a prefix. */
export type StoredNode = StoredTerm | StoredAssigns | StoredComponents
export interface StoredTerm {
  readonly tag: typeof TERM
  readonly chunks: Array<Uint8Array>
  /** What the pieces say, once that was asked for. */
  json: unknown
}
export interface StoredAssigns {
  readonly tag: typeof ASSIGNS
  hasMarker: boolean
  readonly entries: Map<string, NodeSlot>
}
export interface StoredComponents {
  readonly tag: typeof COMPONENTS
  hasMarker: boolean
  readonly items: Map<string, StoredItem>
}

/** A place for something stored. */
export interface NodeSlot {
  stored: StoredNode | undefined
}
export interface StoredItem extends NodeSlot {
  order: string | undefined
}

/** What rows say, all below one prefix. */
export const parseRows = (rows: ReadonlyArray<KeyValue>, prefix: Uint8Array): StoredNode => {
  const root: NodeSlot = { stored: undefined }
  for (const row of rows) {
    const elements = Tuple.unpackResult(row.key, prefix.length)
    if (Result.isFailure(elements)) throw new CodecError([], "a key that no state has")
    insertRow(root, elements.success, row.value)
  }
  return root.stored!
}

const insertRow = (root: NodeSlot, elements: ReadonlyArray<Tuple.Element>, value: Uint8Array): void => {
  const path: Array<string> = []
  let slot = root
  for (let index = 0; path.length <= MAX_DEPTH; index += 2) {
    const tag = elements[index]
    const stored = slot.stored ??= emptyNode(tag, path)
    if (stored.tag !== tag) throw new CodecError(path, "it is stored in two ways at once")
    const name = elements[index + 1]
    const isLast = elements.length === index + 2
    if (stored.tag === TERM) {
      if (!isLast || name !== stored.chunks.length) throw new CodecError(path, "pieces of a term that do not fit together")
      stored.chunks.push(value)
      return
    }
    if (elements.length === index + 1) {
      if (value.length > 0) throw new CodecError(path, "a value where only entries are stored")
      stored.hasMarker = true
      return
    }
    if (typeof name !== "string") throw new CodecError(path, "a key that no state has")
    path.push(name)
    if (stored.tag === ASSIGNS) slot = getOrCreate(stored.entries, name, () => ({ stored: undefined }))
    else {
      const item = getOrCreate(stored.items, name, (): StoredItem => ({ stored: undefined, order: undefined }))
      if (isLast) {
        item.order = Bytes.toLatin1(value)
        return
      }
      slot = item
    }
    if (isLast) throw new CodecError(path, "a key that no state has")
  }
  throw new CodecError(path, `over ${MAX_DEPTH} entries inside each other`)
}

const getOrCreate = <H extends NodeSlot>(slots: Map<string, H>, name: string, make: () => H): H => {
  let slot = slots.get(name)
  if (slot === undefined) slots.set(name, slot = make())
  return slot
}

const emptyNode = (tag: Tuple.Element | undefined, path: Path): StoredNode => {
  switch (tag) {
    case TERM:
      return { tag, chunks: [], json: undefined }
    case ASSIGNS:
      return { tag, hasMarker: false, entries: new Map() }
    case COMPONENTS:
      return { tag, hasMarker: false, items: new Map() }
    default:
      throw new CodecError(path, "a key that no state has")
  }
}

/** The items of stored components in their order, each with its id. */
export const itemsInOrder = (
  stored: StoredComponents,
  path: Path
): ReadonlyArray<{ readonly id: string; readonly order: string; readonly stored: StoredNode }> => {
  const items = Array.from(stored.items, ([id, item]) => {
    const { order, stored } = item
    if (order === undefined || !isOrderKey(order)) throw new CodecError([...path, id], "an item without a place")
    if (stored === undefined) throw new CodecError([...path, id], "a place without an item")
    return { id, order, stored }
  })
  items.sort((a, b) => a.order < b.order ? -1 : 1)
  for (let i = 1; i < items.length; i++) {
    if (items[i]!.order === items[i - 1]!.order) throw new CodecError([...path, items[i]!.id], "two items in one place")
  }
  return items
}

/** What is stored as the plain data that a term of the whole would hold. */
export const toJson = (stored: StoredNode, path: Path): unknown => {
  if (stored.tag === TERM) {
    const { chunks } = stored
    return stored.json ??= decodeMsgpack(Bytes.concatAll(chunks), path)
  }
  if (!stored.hasMarker) throw new CodecError(path, "entries without what they are entries of")
  if (stored.tag === COMPONENTS) {
    return itemsInOrder(stored, path).map((item) => toJson(item.stored, [...path, item.id]))
  }
  const out: Record<string, unknown> = {}
  for (const [name, entry] of stored.entries) setOwnProperty(out, name, toJson(entry.stored!, [...path, name]))
  return out
}

export const isTerm = (stored: StoredNode): stored is StoredTerm => stored.tag === TERM
export const isAssigns = (stored: StoredNode): stored is StoredAssigns => stored.tag === ASSIGNS
