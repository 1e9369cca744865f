/**
 * Writes a state over what is stored: only what changed, and nothing until all of it is known to fit.
 *
 * 1. A part that is the same object as before (`Object.is`) is neither encoded nor compared. So a write costs what it
 *    changes, and a walk over the references of each changed struct, record or array.
 * 2. Writes are collected, and given to the transaction when the whole state was encoded: a state that is refused
 *    leaves no trace.
 * 3. A part that is stored in another way than the plan says is cleared, and written whole.
 * 4. What a write gives is what a read of the store would give then, with the same objects where nothing changed.
 * 5. What the schema does not know stays: entries as they lie, and what is inside of other parts with what is written in
 *    their place, however that is split.
 */
import * as Result from "effect/Result"
import * as Tuple from "../../Tuple.ts"
import * as Bytes from "../encoding/bytes.ts"
import { type Path, Refused } from "../encoding/codecError.ts"
import { assign, packPlain } from "../encoding/msgpack.ts"
import * as Ranges from "../encoding/tuple/ranges.ts"
import { CHUNK_BYTES } from "../tenant/limits.ts"
import { changeOfMap } from "./hashMapDiff.ts"
import { changeOfList } from "./listDiff.ts"
import * as ById from "./persistentMap.ts"
import * as Layout from "./read.ts"
import {
  type AssignsPlan,
  type ComponentsPlan,
  decode,
  encode,
  type Plan,
  planFor,
  type TermPlan
} from "./storagePlan.ts"
import {
  type AssignsForm,
  type ComponentsForm,
  type Form,
  idOf,
  type ItemForm,
  LEFT_ALONE,
  LEFT_OUT,
  movedFrom,
  type TermForm,
  type TermKeys,
  unknownIn,
  unknownOf
} from "./storedShape.ts"
import { carry } from "./unknownFields.ts"
import { clearBelow, type Writes } from "./writeSet.ts"

const clearForm = (writes: Writes, prefix: Uint8Array, form: Form): void => {
  if (form.kind === "absent" || form.kind === "moved") return
  if (form.kind === "term" && form.pieces === 1) writes.clear(Layout.pieceKey(prefix, 0))
  else clearBelow(writes, prefix)
}

/** Writes a value below a prefix, over what is stored there. */
export const writeValue = (
  writes: Writes,
  plan: Plan,
  prefix: Uint8Array,
  previous: Form | undefined,
  value: unknown,
  path: Path
): Form => {
  if (previous !== undefined && Object.is(previous.value, value)) return previous
  const target = planFor(plan, value)
  const before = previous !== undefined && previous.kind !== target.kind ? undefined : previous
  if (previous !== undefined && before === undefined) clearForm(writes, prefix, previous)
  const unknown = unknownOf(previous)
  switch (target.kind) {
    case "term":
      return writeTerm(writes, target, prefix, before as TermForm | undefined, unknown, value, path)
    case "assigns":
      return writeAssigns(writes, target, prefix, before as AssignsForm | undefined, unknown, value, path)
    case "components":
      return writeComponents(writes, target, prefix, before as ComponentsForm | undefined, unknown, value, path)
  }
}

// --- terms ---

const writeTerm = (
  writes: Writes,
  plan: TermPlan,
  prefix: Uint8Array,
  previous: TermForm | undefined,
  unknown: unknown,
  value: unknown,
  path: Path
): TermForm => {
  const data = withUnknown(plan, unknown, encode(plan.codec, value, path), path)
  const keys = keysOf(plan, prefix, previous)
  const pieces = writeData(writes, prefix, keys, previous, data, path)
  const read = plan.isBare && Object.is(data, value) ? value : decode(plan.codec, data, path)
  return { kind: "term", value: read, pieces, unknown: unknownIn(plan.shape, data), keys }
}

/** The keys that a term keeps. Those of many would take more memory than their values. */
const keysOf = (plan: TermPlan, prefix: Uint8Array, previous: TermForm | undefined): TermKeys | undefined =>
  previous === undefined || !plan.isOfFew
    ? undefined
    : previous.keys ?? { prefix: Bytes.alone(prefix), first: Bytes.lasting(Bytes.alone(Layout.pieceKey(prefix, 0))) }

/** Data with what was unknown in the part whose place it takes (5), unless that would make it say something else. */
const withUnknown = (plan: TermPlan, unknown: unknown, data: unknown, path: Path): unknown => {
  if (unknown === undefined) return data
  const carried = carry(plan.shape, unknown, data)
  const again = Result.flatMap(plan.codec.decode(carried), plan.codec.encode)
  if (Result.isFailure(again)) return data
  return Bytes.toText(packPlain(again.success, path)) === Bytes.toText(packPlain(data, path)) ? carried : data
}

const writeData = (
  writes: Writes,
  prefix: Uint8Array,
  keys: TermKeys | undefined,
  previous: TermForm | undefined,
  data: unknown,
  path: Path
): number => {
  const bytes = packPlain(data, path)
  const pieces = Math.ceil(bytes.length / CHUNK_BYTES)
  for (let i = 0; i < pieces; i++) {
    const piece = Bytes.part(bytes, i * CHUNK_BYTES, (i + 1) * CHUNK_BYTES)
    writes.set(i === 0 && keys !== undefined ? keys.first : Layout.pieceKey(prefix, i), piece, path)
  }
  if (previous !== undefined && previous.pieces > pieces) {
    writes.clearRange(Layout.pieceKey(prefix, pieces), Ranges.endOf(Layout.pieceKey(prefix, previous.pieces - 1)))
  }
  return pieces
}

// --- assigns ---

const writeAssigns = (
  writes: Writes,
  plan: AssignsPlan,
  prefix: Uint8Array,
  previous: AssignsForm | undefined,
  unknown: unknown,
  value: unknown,
  path: Path
): AssignsForm => {
  const given = plan.open(value, path)
  if (previous === undefined) writes.set(Layout.assignsKey(prefix), EMPTY, path)
  const entries = new Map<string, Form>()
  let changed = previous === undefined
  let isInOrder = true
  previous?.entries.forEach((form, name) => {
    if (plan.fields.has(name) || form.value === LEFT_OUT || isListed(given, name)) return void entries.set(name, form)
    clearForm(writes, Layout.entryPrefix(prefix, name, path), form)
    changed = true
  })
  for (const name of namesOf(plan, given, path)) {
    const stored = entries.get(name)
    const isSame = has(given, name)
      ? stored !== undefined && Object.is(stored.value, given[name])
      : stored === undefined && previous !== undefined
    if (isSame) continue
    const form = writeEntry(writes, plan, prefix, name, stored ?? movedFrom(unknown, name), given, path)
    if (form === stored) continue
    changed = true
    if (stored === undefined) isInOrder = false
    if (form === undefined) entries.delete(name)
    else entries.set(name, form)
  }
  if (unknown !== undefined) {
    for (const [name, data] of unknownEntries(plan, unknown)) {
      writeData(writes, Layout.entryPrefix(prefix, name, path), undefined, undefined, data, [...path, name])
      entries.set(name, LEFT_ALONE)
      isInOrder = false
    }
  }
  return changed ? assignsForm(plan, isInOrder ? entries : inStoreOrder(entries), path) : previous!
}

const EMPTY = new Uint8Array(0)

/** The entries that a schema does not know, of plain data that is split now (5). */
const unknownEntries = (plan: AssignsPlan, unknown: unknown): ReadonlyArray<readonly [string, unknown]> => {
  const carried = carry(plan.shape, unknown, {})
  return Object.entries(carried as Record<string, unknown>)
}

/** As schemas ask for a key. */
const has = (value: object, name: string): boolean => name === "__proto__" ? Object.hasOwn(value, name) : name in value

const isListed = (value: object, name: PropertyKey): boolean => Object.prototype.propertyIsEnumerable.call(value, name)

/** All fields of the schema, given or not, and the other keys of the value. */
const namesOf = (plan: AssignsPlan, given: object, path: Path): ReadonlyArray<string> => {
  for (const name of Object.getOwnPropertySymbols(given)) if (isListed(given, name)) throw noSuchKey(name, path)
  let names: Array<string> | undefined
  for (const name of Object.keys(given)) {
    if (plan.fields.has(name)) continue
    if (plan.rest === undefined) throw noSuchKey(name, path)
    names ??= [...plan.names]
    names.push(name)
  }
  return names ?? plan.names
}

const noSuchKey = (name: PropertyKey, path: Path): Refused =>
  new Refused([...path, String(name)], "the schema has no such key")

/** Writes an entry of a value, or finds that its absence is allowed and what it means. */
const writeEntry = (
  writes: Writes,
  plan: AssignsPlan,
  prefix: Uint8Array,
  name: string,
  previous: Form | undefined,
  given: Record<string, unknown>,
  above: Path
): Form | undefined => {
  const entry = plan.fields.get(name) ?? plan.rest!
  const path = [...above, name]
  const at = (previous?.kind === "term" ? previous.keys?.prefix : undefined) ?? Layout.entryPrefix(prefix, name, path)
  const isGiven = has(given, name)
  if (isGiven && (entry.standsAlone || planFor(entry.plan, given[name]).kind !== "term")) {
    if (entry === plan.rest) plan.checkKey?.(name, above)
    return writeValue(writes, entry.plan, at, previous, given[name], path)
  }
  const one: Record<string, unknown> = {}
  if (isGiven) assign(one, name, given[name])
  const data = encode(entry.codec, one, above) as Record<string, unknown>
  const decoded = decode(entry.codec, data, above) as Record<string, unknown>
  const isStored = Object.hasOwn(data, name)
  const before = previous?.kind === "term" && isStored ? previous : undefined
  if (previous !== undefined && before === undefined) clearForm(writes, at, previous)
  const value = Object.hasOwn(decoded, name) ? decoded[name] : LEFT_OUT
  if (!isStored) return value === LEFT_OUT ? undefined : { kind: "absent", value }
  const term = planFor(entry.plan, given[name]) as TermPlan
  const kept = withUnknown(term, unknownOf(previous), data[name], path)
  const keys = keysOf(term, at, before)
  const pieces = writeData(writes, at, keys, before, kept, path)
  return { kind: "term", value, pieces, unknown: unknownIn(term.shape, kept), keys }
}

/** The value as a read gives it: named fields as the schema has them, other keys as the store has them (4). */
const assignsForm = (plan: AssignsPlan, entries: ReadonlyMap<string, Form>, path: Path): AssignsForm => {
  const out: Record<string, unknown> = {}
  for (const name of plan.names) putEntry(out, name, entries.get(name))
  if (plan.rest !== undefined) {
    for (const [name, form] of entries) if (!plan.fields.has(name)) putEntry(out, name, form)
  }
  return { kind: "assigns", value: plan.close(out, path), entries }
}

const putEntry = (out: Record<string, unknown>, name: string, form: Form | undefined): void => {
  if (form !== undefined && form.value !== LEFT_OUT) assign(out, name, form.value)
}

const inStoreOrder = (entries: ReadonlyMap<string, Form>): ReadonlyMap<string, Form> =>
  new Map([...entries].sort(([a], [b]) => Tuple.compare([a], [b])))

// --- components ---

const writeComponents = (
  writes: Writes,
  plan: ComponentsPlan,
  prefix: Uint8Array,
  previous: ComponentsForm | undefined,
  unknown: unknown,
  value: unknown,
  path: Path
): ComponentsForm => {
  const change = (plan.isMap ? changeOfMap : changeOfList)(plan, previous, value, path)
  if (previous === undefined) writes.set(Layout.componentsKey(prefix), EMPTY, path)
  else if (change.removed.length + change.items.length === 0) return previous
  const before: ById.ById<ItemForm> = previous?.items ?? ById.empty
  if (change.removed.length > 0 && change.removed.length === before.size) {
    // nothing stays: one range costs less than one an item
    clearBelow(writes, prefix)
    return writeComponents(writes, plan, prefix, undefined, undefined, value, path)
  }
  const moved = itemsById(plan, unknown)
  const read: Array<unknown> = []
  const items = ById.changed(before, (put) => {
    for (const id of change.removed) {
      const at = Layout.itemPrefix(prefix, id, path)
      writes.clearRange(at, Ranges.endOf(at))
      put(id, undefined)
    }
    for (const { id, order, value } of change.items) {
      const old = ById.get(before, id)
      const here = [...path, id]
      const at = Layout.itemPrefix(prefix, id, here)
      if (order !== undefined && order !== old?.order) writes.set(at, Bytes.fromText(order), here)
      const form = writeValue(writes, plan.item, at, old?.form ?? movedFrom(moved, id), value, here)
      if (order !== undefined || form !== old!.form) put(id, { order: order ?? old!.order, form })
      read.push(form.value)
    }
  })
  const out = change.valueWith(read)
  plan.check(out, path)
  return { kind: "components", value: out, items, last: change.last, taken: change.taken }
}

/** The items of plain data that is split now, by their ids (5). */
const itemsById = (plan: ComponentsPlan, unknown: unknown): Record<string, unknown> => {
  const items: Record<string, unknown> = {}
  for (const item of Array.isArray(unknown) ? unknown : []) {
    const id = idOf(plan, item)
    if (typeof id === "string") assign(items, id, item)
  }
  return items
}
