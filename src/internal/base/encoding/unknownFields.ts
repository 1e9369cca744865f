/**
 * Preserves stored fields that the current schema does not declare, typically because a newer application version wrote
 * them. They are copied from the old JSON value to its replacement, at every struct level, so that old and new versions
 * can run side by side.
 *
 * 1. A field is unknown if the struct that matches the data does not declare it. A declared field or a record entry
 *    that is missing from the new value was removed on purpose, and is not restored.
 * 2. A struct keeps its unknown fields as long as it has the same position and matches the same union member. In an
 *    object, the position is the field name. In a list, items are matched by `id`, by equal known content, or by index
 *    if the length is unchanged.
 * 3. Preserved fields never change the value that the schema decodes.
 */
import { memoize } from "effect/Function"
import * as Schema from "effect/Schema"
import * as SchemaAST from "effect/SchemaAST"
import { isBytes } from "../platform/realms.ts"
import { setOwnProperty } from "./msgpack.ts"

/**
 * The lazily computed structure of a schema's JSON form. It returns `undefined` for a schema that cannot contain a
 * struct.
 */
export type SchemaShape = () => StructShape | ListShape | UnionShape | undefined

interface StructShape {
  readonly kind: "struct"
  readonly fields: ReadonlyMap<string, SchemaShape>
  /** Only a record has this. It returns the schema shape of the value of another key, if it accepts that key. */
  readonly rest: ((key: string) => SchemaShape | undefined) | undefined
}

interface ListShape {
  readonly kind: "list"
  readonly elements: ReadonlyArray<SchemaShape>
  readonly rest: SchemaShape
  /** The elements that follow the rest, in a `Schema.TupleWithRest`. */
  readonly trailing: ReadonlyArray<SchemaShape>
}

interface UnionShape {
  readonly kind: "union"
  readonly members: ReadonlyArray<Member>
}

interface Member {
  readonly shape: SchemaShape
  /**
   * Fields with a single literal value. In most unions, these fields identify the matching member without a full
   * validation.
   */
  readonly discriminants: ReadonlyArray<readonly [field: string, value: unknown]>
  readonly matches: (data: unknown) => boolean
}

type JsonObject = Record<string, unknown>

const noShape: SchemaShape = () => undefined

/** Returns the shape of a schema's JSON form, which is computed on first use. */
export const getSchemaShape = memoize((schema: Schema.Codec<any, any, never, never>): SchemaShape => {
  let shape: SchemaShape | undefined
  return () => {
    shape ??= getAstShape(SchemaAST.toEncoded(Schema.toCodecJson(schema).ast))
    return shape()
  }
})

const getAstShape = memoize((ast: SchemaAST.AST): SchemaShape => {
  let resolved: ReturnType<SchemaShape>
  let isResolved = false
  return () => {
    if (!isResolved) {
      isResolved = true
      resolved = buildShape(ast)
    }
    return resolved
  }
})

const buildShape = (ast: SchemaAST.AST): ReturnType<SchemaShape> => {
  if (SchemaAST.isSuspend(ast)) return getAstShape(ast.thunk())()
  if (SchemaAST.isObjects(ast)) return buildStructShape(ast)
  if (SchemaAST.isArrays(ast)) {
    const [rest = noShape, ...trailing] = ast.rest.map(getAstShape)
    return { kind: "list", elements: ast.elements.map(getAstShape), rest, trailing }
  }
  if (!SchemaAST.isUnion(ast)) return undefined
  const members = ast.types.filter(isContainer).map((type) => ({
    shape: getAstShape(type),
    discriminants: findDiscriminants(type),
    matches: Schema.is(Schema.make(type))
  }))
  return { kind: "union", members }
}

/** Returns whether a schema's JSON form can be a struct or a list. */
const isContainer = (ast: SchemaAST.AST): boolean =>
  ["Objects", "Arrays", "Union", "Suspend", "Declaration", "Unknown", "Any", "ObjectKeyword"].includes(ast._tag)

const findDiscriminants = (ast: SchemaAST.AST): Member["discriminants"] =>
  SchemaAST.isObjects(ast)
    ? ast.propertySignatures.flatMap(({ name, type }) =>
      SchemaAST.isLiteral(type) && !SchemaAST.isOptional(type) ? [[String(name), type.literal] as const] : []
    )
    : []

const buildStructShape = (ast: SchemaAST.Objects): StructShape => {
  const fields = new Map(ast.propertySignatures.map((field) => [String(field.name), getAstShape(field.type)]))
  const indexes = ast.indexSignatures
  if (indexes.length === 0) return { kind: "struct", fields, rest: undefined }
  const signatures = indexes.map(({ parameter, type }) => ({ is: Schema.is(Schema.make(parameter)), type }))
  const rest = (key: string) => {
    // JSON stores a numeric key as a string.
    const accepting = signatures.filter(({ is }) => is(key) || (String(Number(key)) === key && is(Number(key))))
    if (accepting.length === 0) return undefined
    return accepting.length === 1 ? getAstShape(accepting[0]!.type) : noShape
  }
  return { kind: "struct", fields, rest }
}

const isJsonObject = (data: unknown): data is JsonObject =>
  typeof data === "object" && data !== null && !Array.isArray(data) && !isBytes(data)

/**
 * Returns the struct or list shape that matches `data`. For a union, it selects the first matching member, as the
 * decoder does.
 */
const resolveShape = (shape: SchemaShape, data: unknown): StructShape | ListShape | undefined => {
  const found = shape()
  switch (found?.kind) {
    case "struct":
      return isJsonObject(data) ? found : undefined
    case "list":
      return Array.isArray(data) ? found : undefined
    case "union": {
      if (!isJsonObject(data) && !Array.isArray(data)) return undefined
      const candidates = found.members.filter(({ discriminants }) =>
        discriminants.every(([field, value]) => (data as JsonObject)[field] === value)
      )
      const member = candidates.length === 1 ? candidates[0] : candidates.find(({ matches }) => matches(data))
      return member === undefined ? undefined : resolveShape(member.shape, data)
    }
  }
  return undefined
}

/** Returns the schema shape of an item of `list`. */
const itemShape = ({ elements, rest, trailing }: ListShape, list: unknown, index: number): SchemaShape =>
  elements[index] ?? trailing.at(index - (list as ReadonlyArray<unknown>).length) ?? rest

/**
 * Returns the schema shape that an item has in every version of a list. With elements after the rest, an index alone does
 * not determine it, so the unknown fields of such items are not preserved.
 */
const elementShape = ({ elements, rest, trailing }: ListShape, index: number): SchemaShape =>
  elements[index] ?? (trailing.length === 0 ? rest : noShape)

/** Returns the schema shape of a field, or `undefined` if the field is unknown. */
const fieldShape = (shape: StructShape, key: string): SchemaShape | undefined =>
  shape.fields.get(key) ?? shape.rest?.(key)

/** Returns whether a JSON value contains an unknown field at any depth. */
export const hasUnknownFields = (shape: SchemaShape, data: unknown): boolean => {
  const target = resolveShape(shape, data)
  if (target === undefined) return false
  if (target.kind === "list") {
    return (data as Array<unknown>).some((item, index) => hasUnknownFields(itemShape(target, data, index), item))
  }
  return Object.keys(data as JsonObject).some((key) => {
    const part = fieldShape(target, key)
    return part === undefined || hasUnknownFields(part, (data as JsonObject)[key])
  })
}

/** One step into a JSON value. Unless it is the field of a struct, its key is an index or the key of a record. */
export interface Step {
  readonly key: string
  readonly isField: boolean
}

/**
 * Visits each field of a JSON value that its schema does not declare. Decoding drops that field, unless `isKept` is true:
 * `Schema.Struct({})` decodes any value to itself. The path is valid only during the call.
 */
export const visitUnknownFields = (
  shape: SchemaShape,
  data: unknown,
  visit: (path: ReadonlyArray<Step>, value: unknown, isKept: boolean) => void,
  path: Array<Step> = []
): void => {
  const target = resolveShape(shape, data)
  if (target === undefined) return
  const isKept = target.kind === "struct" && target.fields.size === 0 && target.rest === undefined
  for (const [key, value] of Object.entries(data as JsonObject)) {
    const part = target.kind === "list" ? itemShape(target, data, Number(key)) : fieldShape(target, key)
    path.push({ key, isField: target.kind === "struct" && (target.rest === undefined || target.fields.has(key)) })
    if (part === undefined) visit(path, value, isKept)
    else visitUnknownFields(part, value, visit, path)
    path.pop()
  }
}

/** Returns `next` with the unknown fields of `old` added. `old` is the stored value that `next` replaces. */
export const preserveUnknownFields = (shape: SchemaShape, old: unknown, next: unknown): unknown => {
  const target = resolveShape(shape, old)
  if (target === undefined || resolveShape(shape, next) !== target) return next
  return target.kind === "struct"
    ? preserveInStruct(target, old as JsonObject, next as JsonObject)
    : preserveInList(target, old as ReadonlyArray<unknown>, next as ReadonlyArray<unknown>)
}

const preserveInStruct = (shape: StructShape, old: JsonObject, next: JsonObject): JsonObject => {
  const out: JsonObject = {}
  for (const key of Object.keys(next)) {
    const part = Object.hasOwn(old, key) ? fieldShape(shape, key) : undefined
    setOwnProperty(out, key, part === undefined ? next[key] : preserveUnknownFields(part, old[key], next[key]))
  }
  for (const key of Object.keys(old)) {
    if (!Object.hasOwn(next, key) && fieldShape(shape, key) === undefined) setOwnProperty(out, key, old[key])
  }
  return out
}

const preserveInList = (
  shape: ListShape,
  old: ReadonlyArray<unknown>,
  next: ReadonlyArray<unknown>
): ReadonlyArray<unknown> => {
  const oldIndexes = matchItems(shape, old, next)
  return next.map((item, index) => {
    const oldIndex = index < shape.elements.length ? index : oldIndexes[index]
    return oldIndex === undefined || oldIndex >= old.length
      ? item
      : preserveUnknownFields(elementShape(shape, index), old[oldIndex], item)
  })
}

/** Returns, for each item of `next`, the index of the corresponding item in `old`, if there is one. */
const matchItems = (
  shape: ListShape,
  old: ReadonlyArray<unknown>,
  next: ReadonlyArray<unknown>
): ReadonlyArray<number | undefined> => {
  const indexesByIdentity = Map.groupBy(
    old.keys(),
    (index) => itemIdentity(stripUnknownFields(elementShape(shape, index), old[index]))
  )
  const found = next.map((item) => indexesByIdentity.get(itemIdentity(item))?.shift())
  if (old.length !== next.length) return found
  const taken = new Set(found)
  return found.map((oldIndex, index) => {
    if (oldIndex !== undefined) return oldIndex
    // An item without an id is assumed to have changed in place.
    const isOtherItem = taken.has(index) || hasIdOrKey(next[index]) || hasIdOrKey(old[index])
    return isOtherItem ? undefined : index
  })
}

/** Returns a string that identifies a list item: its `id`, its key if it is a pair, or otherwise its whole content. */
const itemIdentity = (item: unknown): string => {
  if (isJsonObject(item) && typeof item.id === "string") return `id ${item.id}`
  if (Array.isArray(item) && hasIdOrKey(item)) return `key ${JSON.stringify(item[0])}`
  return `item ${JSON.stringify(item, sortKeys)}`
}

const hasIdOrKey = (item: unknown): boolean =>
  isJsonObject(item)
    ? typeof item.id === "string"
    : Array.isArray(item) && ["string", "number"].includes(typeof item[0])

/**
 * A `JSON.stringify` replacer that sorts keys, because two versions of a struct can order the same fields differently.
 */
const sortKeys = (_: string, value: unknown): unknown =>
  isJsonObject(value) ? Object.fromEntries(Object.entries(value).sort(([a], [b]) => a < b ? -1 : 1)) : value

/** Returns a JSON value without its unknown fields. */
const stripUnknownFields = (shape: SchemaShape, data: unknown): unknown => {
  const target = resolveShape(shape, data)
  if (target === undefined) return data
  if (target.kind === "list") {
    return (data as Array<unknown>).map((item, index) => stripUnknownFields(elementShape(target, index), item))
  }
  const out: JsonObject = {}
  for (const [key, value] of Object.entries(data as JsonObject)) {
    const part = fieldShape(target, key)
    if (part !== undefined) setOwnProperty(out, key, stripUnknownFields(part, value))
  }
  return out
}
