/**
 * Serializes a decoded value to a canonical string, which is used to test two values for equality.
 *
 * 1. Two values have the same string exactly when they are structurally equal in the sense of `Equal.equals`. The order
 *    of properties and of map and set members is ignored, `0` equals `-0`, and `NaN` equals itself. Types are
 *    significant, and an absent property differs from `undefined`.
 * 2. Every container is written with its type and with delimiters, so two different values never have the same string.
 * 3. An instance of an unrecognised class may have private fields, which `Equal.equals` cannot see, so it is
 *    represented by its schema encoding. If it has no encoding, the value has no canonical string and callers must not
 *    assume equality.
 * 4. The string does not depend on the process, because idempotency fingerprints derived from it are stored.
 */
import * as Arr from "effect/Array"
import * as BigDecimal from "effect/BigDecimal"
import * as Chunk from "effect/Chunk"
import * as DateTime from "effect/DateTime"
import * as Duration from "effect/Duration"
import * as Exit from "effect/Exit"
import { memoize } from "effect/Function"
import * as HashMap from "effect/HashMap"
import * as HashSet from "effect/HashSet"
import * as Option from "effect/Option"
import * as Redacted from "effect/Redacted"
import * as Result from "effect/Result"
import * as Schema from "effect/Schema"
import type * as SchemaAST from "effect/SchemaAST"
import { tryOr } from "../diagnostics/safeInspection.ts"
import { isBytes, isDate, isMap, isPlainObject, isSet } from "../platform/realms.ts"
import * as Bytes from "./bytes.ts"
import { type Codec, getStrictCodec } from "./codec.ts"

/**
 * Maximum recursion depth. Stored data nests at most 500 levels deep. Each object level takes two levels here, one for
 * the object and one for the key-value pair. A value that exceeds this limit is therefore almost certainly cyclic.
 */
const MAX_DEPTH = 1_200

/** Maximum number of schema nodes to visit. A suspended schema can create new nodes indefinitely. */
const MAX_SCHEMA_NODES = 10_000

const NANOS_PER_MILLI = 1_000_000n

/** Returns the encodings of an instance of an unrecognised class. */
type InstanceEncoder = (instance: object) => ReadonlyArray<unknown>

/** The parts of an object that are compared. A container has the same canonical string as the object that it describes. */
export class Container {
  readonly type: string
  readonly members: Iterable<unknown>
  readonly order: "ordered" | "unordered"

  constructor(type: string, members: Iterable<unknown>, order: Container["order"]) {
    this.type = type
    this.members = members
    this.order = order
  }
}

const ordered = (type: string, members: Iterable<unknown>): Container => new Container(type, members, "ordered")
const unordered = (type: string, members: Iterable<unknown>): Container => new Container(type, members, "unordered")

/** Several times as fast as `Reflect.ownKeys`, which has the same result. */
const ownKeys = (value: object): ReadonlyArray<PropertyKey> => {
  const names = Object.getOwnPropertyNames(value)
  const symbols = Object.getOwnPropertySymbols(value)
  return symbols.length === 0 ? names : [...names, ...symbols]
}

const ownProperties = (value: object, keys: ReadonlyArray<PropertyKey>) =>
  keys.map((key) => [key, Reflect.get(value, key)])

const durationToString = ({ value }: Duration.Duration): string => {
  if (value._tag === "Millis") return String(BigInt(value.millis) * NANOS_PER_MILLI)
  return value._tag === "Nanos" ? String(value.nanos) : value._tag
}

/** Returns `undefined` for an instance of an unrecognised class. */
export const toContainer = (value: object): Container | undefined => {
  if (value instanceof Container) return value
  // Effect's guards test for type ids, which a JSON value can imitate, so plain objects are checked first.
  if (isPlainObject(value)) return unordered("Object", ownProperties(value, ownKeys(value)))
  const type: { readonly name?: string } | undefined = Object.getPrototypeOf(value).constructor
  // A subclass of a built-in class can add fields, so it is treated as an unrecognised class.
  // The classes are compared by name, because each realm has its own.
  const name = type?.name
  if (name === "Array" && Array.isArray(value)) return ordered("", value)
  if (Schema.isSchema(type) && "fields" in type && "identifier" in type) {
    const keys = Reflect.ownKeys(type.fields as object).filter((key) => Object.hasOwn(value, key))
    return unordered(`Class${JSON.stringify(type.identifier)}`, ownProperties(value, keys))
  }
  if ((name === "Uint8Array" || name === "Buffer") && isBytes(value)) return ordered("Bytes", [Bytes.toHex(value)])
  if (name === "Date" && isDate(value)) return ordered("Date", [value.getTime()])
  if (name === "Map" && isMap(value)) return unordered("Map", value)
  if (name === "Set" && isSet(value)) return unordered("Set", value)
  return toEffectContainer(value)
}

const toEffectContainer = (value: object): Container | undefined => {
  if (HashMap.isHashMap(value)) return unordered("HashMap", value)
  if (HashSet.isHashSet(value)) return unordered("HashSet", value)
  if (Chunk.isChunk(value)) return ordered("Chunk", value)
  if (Option.isOption(value)) return ordered("Option", Option.toArray(value))
  if (Result.isResult(value)) return ordered(`Result${value._tag}`, [Result.merge(value)])
  if (Exit.isExit(value) && Exit.isSuccess(value)) return ordered("ExitSuccess", [value.value])
  if (Redacted.isRedacted(value)) return ordered("Redacted", [Redacted.value(value)])
  if (Duration.isDuration(value)) return ordered("Duration", [durationToString(value)])
  if (BigDecimal.isBigDecimal(value)) return ordered("BigDecimal", [BigDecimal.format(value)])
  if (DateTime.isDateTime(value)) {
    const zone = DateTime.isZoned(value) ? DateTime.zoneToString(value.zone) : null
    return ordered("DateTime", [DateTime.toEpochMillis(value), zone])
  }
  return undefined
}

const serialize = (value: unknown, encodeInstance: InstanceEncoder, depth: number): string => {
  // `JSON.stringify` escapes lone surrogates. UTF-8 would replace all of them with the same character.
  if (typeof value === "string") return JSON.stringify(value)
  if (typeof value === "bigint") return `${value}n`
  if (typeof value === "symbol") return `Symbol(${JSON.stringify(value.description)})`
  if (value === null || (typeof value !== "object" && typeof value !== "function")) return String(value)
  if (depth > MAX_DEPTH) throw new RangeError("the value is cyclic or nested too deeply")
  const container = toContainer(value)
  const serialized: Array<string> = []
  for (const member of container?.members ?? encodeInstance(value)) {
    serialized.push(serialize(member, encodeInstance, depth + 1))
  }
  if (container !== undefined) {
    if (container.order === "unordered") serialized.sort()
    return `${container.type}(${serialized.join()})`
  }
  if (serialized.length === 0) throw new TypeError("the value contains a class instance that has no encoding")
  return `Encoded(${[...new Set(serialized)].sort().join()})`
}

/** Returns the canonical string of a value. Throws if it is cyclic, or contains an instance without an encoding. */
export const toCanonicalString = (value: unknown, encodeInstance: InstanceEncoder = () => []): string =>
  serialize(value, encodeInstance, 0)

/** Returns whether a value is a copy of a JSON value, and so has its canonical string. It is cheaper than making that. */
export const isCopyOfJson = (value: unknown, json: unknown): boolean => {
  if (typeof json !== "object" || json === null) return value === json
  if (Array.isArray(json)) {
    if (!Array.isArray(value) || Object.getPrototypeOf(value) !== Array.prototype) return false
    return value.length === json.length && json.every((item, index) => isCopyOfJson(value[index], item))
  }
  if (!isPlainObject(json) || !isPlainObject(value)) return false
  const names = Object.keys(json)
  if (ownKeys(value).length !== names.length) return false
  return names.every((name) => Object.hasOwn(value, name) && isCopyOfJson(value[name], json[name]))
}

const childNodes = (ast: SchemaAST.AST): ReadonlyArray<SchemaAST.AST> => {
  switch (ast._tag) {
    case "Declaration":
      return ast.typeParameters
    case "Objects":
      return [...ast.propertySignatures, ...ast.indexSignatures].map(({ type }) => type)
    case "Arrays":
      return [...ast.elements, ...ast.rest]
    case "Union":
      return ast.types
    case "Suspend":
      return [ast.thunk()]
    default:
      return []
  }
}

/** Returns the codecs of all declared types in a schema, such as `Schema.URL` or `Schema.instanceOf`. */
const getDeclaredCodecs = memoize((root: SchemaAST.AST): ReadonlyArray<Codec> => {
  const nodes = new Set([root])
  for (const node of nodes) {
    if (nodes.size < MAX_SCHEMA_NODES) childNodes(node).forEach((child) => nodes.add(child))
  }
  return [...nodes].filter(({ _tag }) => _tag === "Declaration").map((node) => getStrictCodec(Schema.make(node)))
})

/**
 * Returns the canonical string of all or part of a value decoded by `schema`, or `undefined` if it has none.
 */
export const decodedToCanonicalString = (schema: Schema.Constraint, value: unknown): string | undefined => {
  const encodeInstance = (instance: object) =>
    Arr.getSuccesses(getDeclaredCodecs(schema.ast).map(({ encode }) => encode(instance)))
  return tryOr(() => toCanonicalString(value, encodeInstance), undefined)
}

/** Returns whether two values decoded by `schema` are known to be equal. */
export const isSameDecoded = (schema: Schema.Constraint, a: unknown, b: unknown): boolean => {
  const canonical = decodedToCanonicalString(schema, a)
  return canonical !== undefined && canonical === decodedToCanonicalString(schema, b)
}
