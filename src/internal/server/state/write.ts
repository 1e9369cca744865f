/**
 * Writes only what a handler has changed in a state, so that adding one item to a large cart writes only that item. It
 * walks the new value beside the old one. Each part is stored in one of three layouts, and has a function here:
 *
 * - A _term_ is one encoded value, such as a number.
 * - _Assigns_ are a struct or a record, with keys for each field.
 * - _Components_ are a list or a map, with keys for each item.
 *
 * The `plan`, which is derived from the schema, gives the layout that a part should have. `previous`, a `StoredShape`,
 * remembers the layout, the value and the size that it has in the store. Each function returns the new `StoredShape`.
 *
 * 1. A part that is the same object as before (`Object.is`) is neither encoded nor compared. The cost of a write is the
 *    changed parts, plus one pass over the references in each changed struct, record or array.
 * 2. Writes are buffered, and applied to the transaction only after the whole state is encoded. A rejected state writes
 *    nothing.
 * 3. A changed part whose stored layout differs from the plan is cleared and rewritten in full.
 * 4. A write returns the value that a subsequent read would return, and reuses the objects of unchanged parts. The other
 *    parts are new and frozen (`freeze.ts`).
 * 5. Fields that the schema does not declare (_unknown fields_) are preserved, because a newer deploy may have written
 *    them. One with its own key is left untouched. One inside a replaced part is copied to its replacement, even if the
 *    layout changes. `unknownData` is the old JSON of a part that has such fields.
 */
import * as Result from "effect/Result"
import * as Tuple from "../../../Tuple.ts"
import * as Bytes from "../../base/encoding/bytes.ts"
import type { Codec } from "../../base/encoding/codec.ts"
import { CodecError, type Path } from "../../base/encoding/codecError.ts"
import { encodeMsgpack, setOwnProperty } from "../../base/encoding/msgpack.ts"
import { transientEndOf } from "../../base/encoding/transientKeys.ts"
import { preserveUnknownFields } from "../../base/encoding/unknownFields.ts"
import * as Chunks from "../../store/transaction/operations/chunks.ts"
import { copyData } from "./containers.ts"
import { freezeDeep } from "./freeze.ts"
import { diffMap } from "./hashMapDiff.ts"
import { diffList } from "./listDiff.ts"
import * as PersistentMap from "./persistentMap.ts"
import * as Layout from "./read.ts"
import {
  type AssignsPlan,
  type ComponentsPlan,
  decode,
  encode,
  resolvePlan,
  type StoragePlan,
  type TermPlan
} from "./storagePlan.ts"
import {
  type AssignsShape,
  type ComponentsShape,
  getItemId,
  getUnknownData,
  type ItemShape,
  movedShape,
  OMITTED,
  retainIfUnknown,
  type StoredShape,
  type TermKeys,
  type TermShape,
  unknownEntry
} from "./storedShape.ts"
import { clearSubtree, type StateWriteSet } from "./writeSet.ts"

/**
 * When a list or map loses all its items, up to this many are still cleared one by one. Clearing the whole range would
 * also visit the rows of items deleted earlier, which PostgreSQL keeps while an old snapshot is open.
 */
const MAX_CLEARED_SINGLY = 100

/** A long term is cut into chunks, each with its own key. This is the key suffix of a term that fits in one chunk. */
const ONLY_CHUNK_SUFFIX = Bytes.detach(Chunks.chunkKey(Layout.termKey(new Uint8Array(0)), 1, 1))

const onlyChunkKey = (prefix: Uint8Array): Uint8Array => Bytes.concat(prefix, ONLY_CHUNK_SUFFIX)

/**
 * Deletes the rows of a part. An `absent` part, such as a default, has none. Nor has a `moved` one, which was stored
 * inside its parent until that parent was split into several keys.
 */
const clearStored = (writes: StateWriteSet, prefix: Uint8Array, shape: StoredShape): void => {
  if (shape.kind === "absent" || shape.kind === "moved") return
  if (shape.kind === "term" && shape.chunkCount === 1) writes.clear(onlyChunkKey(prefix))
  else if (shape.kind === "assigns" && shape.entries.size === 0) writes.clear(Layout.assignsKey(prefix))
  else if (shape.kind === "components" && shape.items.size === 0) writes.clear(Layout.componentsKey(prefix))
  else clearSubtree(writes, prefix)
}

/** Writes a value under `prefix`, replacing `previous`, and returns the new stored shape. */
export const writeValue = (
  writes: StateWriteSet,
  plan: StoragePlan,
  prefix: Uint8Array,
  previous: StoredShape | undefined,
  value: unknown,
  path: Path
): StoredShape => {
  if (previous !== undefined && Object.is(previous.value, value)) return previous
  const target = resolvePlan(plan, value)
  const sameLayout = previous !== undefined && previous.kind !== target.kind ? undefined : previous
  if (previous !== undefined && sameLayout === undefined) clearStored(writes, prefix, previous)
  const unknownData = getUnknownData(previous)
  switch (target.kind) {
    case "term":
      return writeTerm(writes, target, prefix, sameLayout as TermShape | undefined, unknownData, value, path)
    case "assigns":
      return writeAssigns(writes, target, prefix, sameLayout as AssignsShape | undefined, unknownData, value, path)
    case "components":
      return writeComponents(
        writes,
        target,
        prefix,
        sameLayout as ComponentsShape | undefined,
        unknownData,
        value,
        path
      )
  }
}

// --- terms ---

const writeTerm = (
  writes: StateWriteSet,
  plan: TermPlan,
  prefix: Uint8Array,
  previous: TermShape | undefined,
  unknownData: unknown,
  value: unknown,
  path: Path
): TermShape => {
  const data = withUnknownFields(plan, unknownData, encode(plan.codec, value, path), path)
  const keys = cachedKeys(plan, prefix, previous)
  const { chunkCount, size } = writeData(writes, prefix, keys, previous, data, path)
  const decoded = plan.isPrimitive && Object.is(data, value) ? value : decodeFrozen(plan.codec, data, path)
  return { kind: "term", size, value: decoded, chunkCount, unknownData: retainIfUnknown(plan.shape, data), keys }
}

/** `data` is copied, because a schema such as `Schema.Json` neither encodes nor decodes the application's own object. */
const decodeFrozen = (codec: Codec, data: unknown, path: Path): unknown =>
  freezeDeep(decode(codec, copyData(data), path))

/**
 * Returns the keys to cache for a term. Terms inside collections cache none, because the keys would use more memory
 * than the values.
 */
const cachedKeys = (plan: TermPlan, prefix: Uint8Array, previous: TermShape | undefined): TermKeys | undefined => {
  if (previous === undefined || !plan.isSingleton) return undefined
  return previous.keys ?? { prefix: Bytes.detach(prefix), onlyChunk: Bytes.intern(Bytes.detach(onlyChunkKey(prefix))) }
}

/**
 * Returns `data` with the unknown fields of the part that it replaces. The fields are dropped if they
 * would change the decoded value.
 */
const withUnknownFields = (plan: TermPlan, unknownData: unknown, data: unknown, path: Path): unknown => {
  if (unknownData === undefined) return data
  const preserved = preserveUnknownFields(plan.shape, unknownData, data)
  const reencoded = Result.flatMap(plan.codec.decode(preserved), plan.codec.encode)
  if (Result.isFailure(reencoded)) return data
  return Bytes.toLatin1(encodeMsgpack(reencoded.success, path)) === Bytes.toLatin1(encodeMsgpack(data, path))
    ? preserved
    : data
}

const writeData = (
  writes: StateWriteSet,
  prefix: Uint8Array,
  keys: TermKeys | undefined,
  previous: TermShape | undefined,
  data: unknown,
  path: Path
): Pick<TermShape, "chunkCount" | "size"> => {
  const bytes = encodeMsgpack(data, path)
  const chunkCount = Chunks.countChunks(bytes.length)
  if (previous !== undefined && previous.chunkCount !== chunkCount) clearStored(writes, prefix, previous)
  if (chunkCount === 1) return { chunkCount, size: writes.set(keys?.onlyChunk ?? onlyChunkKey(prefix), bytes, path) }
  let size = 0
  Chunks.split(Layout.termKey(prefix), bytes, (key, chunk) => {
    size += writes.set(key, chunk, path)
  })
  return { chunkCount, size }
}

// --- assigns ---

const writeAssigns = (
  writes: StateWriteSet,
  plan: AssignsPlan,
  prefix: Uint8Array,
  previous: AssignsShape | undefined,
  unknownData: unknown,
  value: unknown,
  path: Path
): AssignsShape => {
  const input = plan.toEntries(value, path)
  let size = previous?.size ?? writes.set(Layout.assignsKey(prefix), EMPTY, path)
  const entries = new Map<string, StoredShape>()
  let changed = previous === undefined
  let isInOrder = true
  // Deletes the record entries that the new value lacks. An entry whose value is `OMITTED` is stored but was not
  // decoded, such as an unknown field, so it stays.
  previous?.entries.forEach((shape, name) => {
    if (plan.fields.has(name) || shape.value === OMITTED || isEnumerable(input, name)) {
      entries.set(name, shape)
      return
    }
    clearStored(writes, Layout.entryPrefix(prefix, name, path), shape)
    size -= shape.size
    changed = true
  })
  for (const name of entryNames(plan, input, path)) {
    const stored = entries.get(name)
    const isSame = hasProperty(input, name)
      ? stored !== undefined && Object.is(stored.value, input[name])
      : stored === undefined && previous !== undefined
    if (isSame) continue
    const shape = writeEntry(writes, plan, prefix, name, stored ?? movedShape(unknownData, name), input, path)
    if (shape === stored) continue
    changed = true
    size += (shape?.size ?? 0) - (stored?.size ?? 0)
    if (stored === undefined) isInOrder = false
    if (shape === undefined) entries.delete(name)
    else entries.set(name, shape)
  }
  if (unknownData !== undefined) {
    for (const [name, data] of unknownEntries(plan, unknownData)) {
      const childPrefix = Layout.entryPrefix(prefix, name, path)
      const written = writeData(writes, childPrefix, undefined, undefined, data, [...path, name])
      entries.set(name, unknownEntry(written.size))
      size += written.size
      isInOrder = false
    }
  }
  return changed ? makeAssignsShape(plan, isInOrder ? entries : inStoreOrder(entries), size, path) : previous!
}

const EMPTY = new Uint8Array(0)

/** Returns the unknown top-level fields of a part whose layout is changing to assigns. */
const unknownEntries = (plan: AssignsPlan, unknownData: unknown): ReadonlyArray<readonly [string, unknown]> => {
  const preserved = preserveUnknownFields(plan.shape, unknownData, {})
  return Object.entries(preserved as Record<string, unknown>)
}

/** Tests for a property in the same way as `Schema` does. */
const hasProperty = (value: object, name: string): boolean =>
  name === "__proto__" ? Object.hasOwn(value, name) : name in value

const isEnumerable = (value: object, name: PropertyKey): boolean =>
  Object.prototype.propertyIsEnumerable.call(value, name)

/**
 * Returns all declared field names, present or not, followed by the other keys of `input`. Throws `CodecError` for a
 * key that the schema does not allow.
 */
const entryNames = (plan: AssignsPlan, input: object, path: Path): ReadonlyArray<string> => {
  for (const name of Object.getOwnPropertySymbols(input)) {
    if (isEnumerable(input, name)) throw unexpectedKeyError(name, path)
  }
  let names: Array<string> | undefined
  for (const name of Object.keys(input)) {
    if (plan.fields.has(name)) continue
    if (plan.rest === undefined) throw unexpectedKeyError(name, path)
    names ??= [...plan.names]
    names.push(name)
  }
  return names ?? plan.names
}

const unexpectedKeyError = (name: PropertyKey, path: Path): CodecError =>
  new CodecError([...path, String(name)], "the schema does not declare this key")

/**
 * Writes one entry and returns its stored shape. If the entry is absent, checks that the schema allows its absence and
 * applies any default.
 */
const writeEntry = (
  writes: StateWriteSet,
  plan: AssignsPlan,
  prefix: Uint8Array,
  name: string,
  previous: StoredShape | undefined,
  input: Record<string, unknown>,
  parentPath: Path
): StoredShape | undefined => {
  const entry = plan.fields.get(name) ?? plan.rest!
  const path = [...parentPath, name]
  const cachedPrefix = previous?.kind === "term" ? previous.keys?.prefix : undefined
  const childPrefix = cachedPrefix ?? Layout.entryPrefix(prefix, name, path)
  const isPresent = hasProperty(input, name)
  if (isPresent && (entry.isStandalone || resolvePlan(entry.plan, input[name]).kind !== "term")) {
    if (entry === plan.rest) plan.checkKey?.(name, parentPath)
    return writeValue(writes, entry.plan, childPrefix, previous, input[name], path)
  }
  // The parent's schema can check this entry, give it a default or omit it. So it is encoded inside an object that has
  // only this entry.
  const singleEntry: Record<string, unknown> = {}
  if (isPresent) setOwnProperty(singleEntry, name, input[name])
  const data = encode(entry.codec, singleEntry, parentPath) as Record<string, unknown>
  const decoded = decodeFrozen(entry.codec, data, parentPath) as Record<string, unknown>
  const isStored = Object.hasOwn(data, name)
  const sameLayout = previous?.kind === "term" && isStored ? previous : undefined
  if (previous !== undefined && sameLayout === undefined) clearStored(writes, childPrefix, previous)
  const value = Object.hasOwn(decoded, name) ? decoded[name] : OMITTED
  if (!isStored) return value === OMITTED ? undefined : { kind: "absent", size: 0, value }
  const term = resolvePlan(entry.plan, input[name]) as TermPlan
  const storedData = withUnknownFields(term, getUnknownData(previous), data[name], path)
  const keys = cachedKeys(term, childPrefix, sameLayout)
  const { chunkCount, size } = writeData(writes, childPrefix, keys, sameLayout, storedData, path)
  return { kind: "term", size, value, chunkCount, unknownData: retainIfUnknown(term.shape, storedData), keys }
}

/**
 * Builds the stored shape of assigns. Its value has the property order that a read would produce: declared fields in
 * schema order, then other keys in store order.
 */
const makeAssignsShape = (
  plan: AssignsPlan,
  entries: ReadonlyMap<string, StoredShape>,
  size: number,
  path: Path
): AssignsShape => {
  const out: Record<string, unknown> = {}
  for (const name of plan.names) putEntry(out, name, entries.get(name))
  if (plan.rest !== undefined) {
    for (const [name, shape] of entries) if (!plan.fields.has(name)) putEntry(out, name, shape)
  }
  return { kind: "assigns", size, value: Object.freeze(plan.fromEntries(out, path)), entries }
}

const putEntry = (out: Record<string, unknown>, name: string, shape: StoredShape | undefined): void => {
  if (shape !== undefined && shape.value !== OMITTED) setOwnProperty(out, name, shape.value)
}

/** Below these code units, the order of JavaScript's strings is the order of their UTF-8 bytes. */
const HIGH_UNITS = /[\ud800-\uffff]/

const compareNames = (a: string, b: string): number => {
  if (HIGH_UNITS.test(a + b)) return Tuple.compare([Layout.toElement(a)], [Layout.toElement(b)])
  return a < b ? -1 : 1
}

const inStoreOrder = (entries: ReadonlyMap<string, StoredShape>): ReadonlyMap<string, StoredShape> =>
  new Map([...entries].sort(([a], [b]) => compareNames(a, b)))

// --- components ---

/**
 * Writes the changed items of a list or map. Each item is stored under its id, with an order key (`order`): a string by
 * which the items sort. The diff has an `order` only for the items that need a new one.
 */
const writeComponents = (
  writes: StateWriteSet,
  plan: ComponentsPlan,
  prefix: Uint8Array,
  previous: ComponentsShape | undefined,
  unknownData: unknown,
  value: unknown,
  path: Path
): ComponentsShape => {
  const diff = plan.isMap ? diffMap(plan, previous, value, path) : diffList(plan, previous, value, path)
  let size = previous?.size ?? writes.set(Layout.componentsKey(prefix), EMPTY, path)
  if (previous !== undefined && diff.removed.length + diff.items.length === 0) return previous
  const oldItems: PersistentMap.PersistentMap<ItemShape> = previous?.items ?? PersistentMap.empty
  if (diff.removed.length > MAX_CLEARED_SINGLY && diff.removed.length === oldItems.size) {
    // All items are removed, and one range clear is cheaper than one per item.
    clearSubtree(writes, prefix)
    return writeComponents(writes, plan, prefix, undefined, undefined, value, path)
  }
  const oldItemsById = itemsById(plan, unknownData)
  const decoded: Array<unknown> = []
  const items = PersistentMap.update(oldItems, (put) => {
    for (const id of diff.removed) {
      const childPrefix = Layout.itemPrefix(prefix, id, path)
      writes.clearRange(childPrefix, transientEndOf(childPrefix))
      size -= itemSize(writes, childPrefix, id, PersistentMap.get(oldItems, id))
      put(id, undefined)
    }
    for (const { id, order, value } of diff.items) {
      const old = PersistentMap.get(oldItems, id)
      const itemPath = [...path, id]
      const childPrefix = Layout.itemPrefix(prefix, id, itemPath)
      if (order !== undefined && order !== old?.order) writes.set(childPrefix, Bytes.fromLatin1(order), itemPath)
      const previousShape = old?.shape ?? movedShape(oldItemsById, id)
      const shape = writeValue(writes, plan.item, childPrefix, previousShape, value, itemPath)
      if (order !== undefined || shape !== old!.shape) {
        const item = { order: order ?? old!.order, shape }
        size += itemSize(writes, childPrefix, id, item) - itemSize(writes, childPrefix, id, old)
        put(id, item)
      }
      decoded.push(shape.value)
    }
  })
  const out = diff.buildValue(decoded)
  plan.check(out, path)
  return { kind: "components", size, value: out, items, lastOrderKey: diff.lastOrderKey }
}

/** Returns the size of an item's order key and value. */
const itemSize = (writes: StateWriteSet, prefix: Uint8Array, id: string, item: ItemShape | undefined): number =>
  item === undefined ? 0 : Layout.itemSize(writes.sizeOf(prefix, 0), id, item.order, item.shape.size)

/** Returns the old items, keyed by id, of a list whose layout is changing to components. */
const itemsById = (plan: ComponentsPlan, unknownData: unknown): Record<string, unknown> => {
  const items: Record<string, unknown> = {}
  for (const item of Array.isArray(unknownData) ? unknownData : []) {
    const id = getItemId(plan, item)
    if (typeof id === "string") setOwnProperty(items, id, item)
  }
  return items
}
