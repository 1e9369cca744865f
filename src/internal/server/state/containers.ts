/**
 * The kinds of value that a state is built from, and that the library can take apart and build again without a schema.
 * `freeze.ts` and `stateCopy.ts` share this list, so that everything which is frozen can also be copied.
 */
import * as Chunk from "effect/Chunk"
import * as Exit from "effect/Exit"
import { memoize } from "effect/Function"
import * as HashMap from "effect/HashMap"
import * as HashSet from "effect/HashSet"
import * as Option from "effect/Option"
import * as Redacted from "effect/Redacted"
import * as Result from "effect/Result"
import * as Schema from "effect/Schema"
import { tryOr } from "../../base/diagnostics/safeInspection.ts"
import { setOwnProperty } from "../../base/encoding/msgpack.ts"
import { isBytes, isDate, isMap, isPlainObject, isSet } from "../../base/platform/realms.ts"
import { makeStoragePlan, type StoragePlan } from "./storagePlan.ts"

export interface Container<A = any> {
  readonly partsOf: (value: A) => ReadonlyArray<unknown>
  /** Returns a new value like `value`, with other parts. It may keep `parts`. */
  readonly withParts: (value: A, parts: Array<any>) => A
  /** The methods that change a value in place. Absent for Effect's immutable values, which must not be frozen. */
  readonly mutators?: RegExp | "none"
}

const planOfClass = memoize((constructor: Schema.Codec<unknown>): StoragePlan => makeStoragePlan(constructor))

/** Returns a new object of the same class. Only the constructor can give a schema class its private fields. */
export const emptyLike = (value: Record<string, unknown>): Record<string, unknown> => {
  const prototype = Object.getPrototypeOf(value)
  if (prototype === Object.prototype) return {}
  const construct = () => {
    const plan = planOfClass(prototype.constructor)
    // A spread would omit the `message` and the `cause` of an error, which are not enumerable.
    const fields = Object.fromEntries(Object.getOwnPropertyNames(value).map((name) => [name, value[name]]))
    return plan.kind === "assigns" ? plan.fromEntries(fields, []) as Record<string, unknown> : undefined
  }
  const instance = Schema.isSchema(prototype?.constructor) ? tryOr(construct, undefined) : undefined
  // An application's constructor may freeze its instance.
  return instance === undefined || Object.isFrozen(instance) ? Object.create(prototype) : instance
}

/** A plain object, or an instance of a schema class. */
export const STRUCT: Container<Record<string, unknown>> = {
  partsOf: Object.values,
  withParts: (value, parts) => {
    const struct = emptyLike(value)
    const keys = Object.keys(value)
    for (let index = 0; index < keys.length; index++) setOwnProperty(struct, keys[index]!, parts[index])
    return struct
  },
  mutators: "none"
}

// Reading the elements of a frozen array one by one is several times slower than spreading it.
const ARRAY: Container<ReadonlyArray<unknown>> = {
  partsOf: (array) => [...array],
  withParts: (_, parts) => parts,
  mutators: "none"
}

const flatten = (entries: Iterable<readonly [unknown, unknown]>): ReadonlyArray<unknown> => [...entries].flat()

const toPairs = (parts: ReadonlyArray<unknown>): Array<[unknown, unknown]> =>
  Array.from({ length: parts.length / 2 }, (_, index) => [parts[2 * index], parts[2 * index + 1]])

const MAP: Container<Map<unknown, unknown>> = {
  partsOf: flatten,
  withParts: (_, parts) => new Map(toPairs(parts)),
  mutators: /^(set|delete|clear|getOrInsert.*)$/
}

const SET: Container<Set<unknown>> = {
  partsOf: (set) => [...set],
  withParts: (_, parts) => new Set(parts),
  mutators: /^(add|delete|clear)$/
}

const DATE: Container<Date> = {
  partsOf: (date) => [date.getTime()],
  // @effect-diagnostics-next-line globalDate:off
  withParts: (_, [millis]) => new Date(millis),
  mutators: /^set/
}

const OPTION: Container<Option.Option<unknown>> = {
  partsOf: Option.toArray,
  withParts: (_, parts) => Option.fromIterable(parts)
}

const RESULT: Container<Result.Result<unknown, unknown>> = {
  partsOf: (result) => [Result.merge(result)],
  withParts: (result, [part]) => Result.isSuccess(result) ? Result.succeed(part) : Result.fail(part)
}

const SUCCESS: Container<Exit.Success<unknown>> = {
  partsOf: ({ value }) => [value],
  withParts: (_, [part]) => Exit.succeed(part) as Exit.Success<unknown>
}

const HASH_MAP: Container<HashMap.HashMap<unknown, unknown>> = {
  partsOf: flatten,
  withParts: (_, parts) => HashMap.fromIterable(toPairs(parts))
}

const HASH_SET: Container<HashSet.HashSet<unknown>> = {
  partsOf: (set) => [...set],
  withParts: (_, parts) => HashSet.fromIterable(parts)
}

const CHUNK: Container<Chunk.Chunk<unknown>> = {
  partsOf: (chunk) => [...chunk],
  withParts: (_, parts) => Chunk.fromIterable(parts)
}

const REDACTED: Container<Redacted.Redacted<unknown>> = {
  // A value that has been wiped has no part.
  partsOf: (secret) => tryOr(() => [Redacted.value(secret)], []),
  withParts: (secret, parts) => parts.length === 0 ? secret : Redacted.make(parts[0], { label: secret.label })
}

/** Returns `undefined` for any other class, including the subclasses of `Map`, `Set` and `Date`. */
export const containerOf = (value: object): Container | undefined => {
  if (Array.isArray(value)) return ARRAY
  if (isPlainObject(value) || Schema.isSchema(value.constructor)) return STRUCT
  const name = value.constructor?.name
  if (name === "Date" && isDate(value)) return DATE
  if (name === "Map" && isMap(value)) return MAP
  if (name === "Set" && isSet(value)) return SET
  if (Option.isOption(value)) return OPTION
  if (Result.isResult(value)) return RESULT
  if (Exit.isExit(value) && Exit.isSuccess(value)) return SUCCESS
  if (HashMap.isHashMap(value)) return HASH_MAP
  if (HashSet.isHashSet(value)) return HASH_SET
  if (Chunk.isChunk(value)) return CHUNK
  return Redacted.isRedacted(value) ? REDACTED : undefined
}

/** Returns a deep copy. It shares the instances of other classes. */
export const copyData = (value: unknown): unknown => {
  if (typeof value !== "object" || value === null) return value
  const container = containerOf(value)
  return container === undefined ? copyOther(value) : container.withParts(value, container.partsOf(value).map(copyData))
}

/** Copies a typed array or a `URL`, and returns any other value that is no container unchanged. */
export const copyOther = (value: object): object => {
  if (value instanceof URL) return new URL(value)
  // The `slice` of a `Buffer` would share its memory.
  return ArrayBuffer.isView(value) && "slice" in value ? Uint8Array.prototype.slice.call(value as Uint8Array) : value
}

/** Returns whether a byte array or a `URL` still equals the result of `copyOther`. */
export const equalsCopy = (value: object, copy: object): boolean =>
  value instanceof URL
    ? value.href === (copy as URL).href
    : isBytes(value) && Buffer.compare(value, copy as Uint8Array) === 0
