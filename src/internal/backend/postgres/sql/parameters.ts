/**
 * Encodes the arguments of the store's SQL functions, most of which are arrays, in PostgreSQL's binary format.
 *
 * One query carries many keys and values. In the text format they would be hexadecimal, and so twice as large.
 */
import { writeUint32 } from "../../../base/encoding/fixedWidth.ts"

/** A bind parameter: binary, text or NULL. */
export type Parameter = Buffer | string | null

/** An element of a `bytea[]`: bytes, their latin1 string, or `undefined` for NULL. */
export type Bytea = Uint8Array | string | undefined

/** The ids of PostgreSQL's own types, which are the same in every database. */
const TYPE_OIDS = {
  boolean: 16,
  bytea: 17,
  bigint: 20,
  int: 23,
  text: 25,
  uuid: 2_950,
  "bytea[]": 1_001,
  "int[]": 1_007,
  "bigint[]": 1_016
}

interface ElementTypes {
  readonly int: number
  readonly bigint: bigint | undefined
  readonly bytea: Bytea
}

export type ElementType = keyof ElementTypes

/** The array parameters of a SQL function: their names and element types, in order. */
export type ArraySignature = Readonly<Record<string, ElementType>>

export type ArrayArguments<S extends ArraySignature> = { readonly [Name in keyof S]: Array<ElementTypes[S[Name]]> }

type Elements = ReadonlyArray<ElementTypes[ElementType]>

/** The header of a binary array has five integers: dimensions, null flag, element type, length and lower bound. */
const ARRAY_HEADER_BYTES = 20
const LENGTH_OFFSET = 12

const headerOf = (typeOid: number) => Uint8Array.from([1, 0, typeOid, 0, 1].flatMap((field) => [0, 0, 0, field]))

const ARRAY_HEADERS = {
  bytea: headerOf(TYPE_OIDS.bytea),
  bigint: headerOf(TYPE_OIDS.bigint),
  int: headerOf(TYPE_OIDS.int)
}

/** The size of an element of each type, unless that is the element's own length. */
const FIXED_BYTES = { int: 4, bigint: 8, bytea: undefined }

/** Each element follows its length, which takes four bytes. This length stands for NULL. */
const NULL_LENGTH = -1

/** Encodes an array in binary. An empty array becomes NULL, which the SQL functions treat as empty. */
export const array = <T extends ElementType>(type: T, values: ReadonlyArray<ElementTypes[T]>): Parameter => {
  const elements: Elements = values
  if (elements.length === 0) return null
  const fixedBytes = FIXED_BYTES[type]
  let size = ARRAY_HEADER_BYTES + 4 * elements.length
  for (const element of elements) if (element !== undefined) size += fixedBytes ?? (element as Bytea)!.length
  const buffer = Buffer.allocUnsafe(size)
  buffer.set(ARRAY_HEADERS[type])
  writeUint32(buffer, LENGTH_OFFSET, elements.length)
  let offset = ARRAY_HEADER_BYTES
  for (const element of elements) {
    const length = element === undefined ? NULL_LENGTH : fixedBytes ?? (element as Bytea)!.length
    writeUint32(buffer, offset, length)
    offset += 4
    if (element === undefined) continue
    if (typeof element === "number") writeUint32(buffer, offset, element)
    else if (typeof element === "bigint") buffer.writeBigInt64BE(element, offset)
    else if (typeof element === "string") buffer.write(element, offset, "latin1")
    else buffer.set(element, offset)
    offset += length
  }
  return buffer
}

export const bytea = (latin1: string): Parameter => Buffer.from(latin1, "latin1")

/** Returns one empty array for each parameter. */
export const emptyArguments = <S extends ArraySignature>(signature: S): ArrayArguments<S> => {
  const args: Record<string, Elements> = {}
  for (const name in signature) args[name] = []
  return args as ArrayArguments<S>
}

export const toParameters = <S extends ArraySignature>(signature: S, args: ArrayArguments<S>): Array<Parameter> =>
  Object.keys(signature).map((name) => array(signature[name]!, args[name]!))

/** Returns the SQL declarations of the parameters. Each name starts with `a_`. */
export const declarations = (signature: ArraySignature): string =>
  Object.entries(signature).map(([name, type]) => `a_${name} ${type}[]`).join(", ")

export const names = (signature: ArraySignature, prefix = "a_"): string =>
  Object.keys(signature).map((name) => prefix + name).join(", ")

/** One of PostgreSQL's own types, or the qualified name of one of the store's. */
export type ParameterType = keyof typeof TYPE_OIDS | { readonly name: string }

/** Returns the types of the parameters, for `withParameters`. */
export const types = (signature: ArraySignature): ReadonlyArray<ParameterType> =>
  Object.values(signature).map((type) => `${type}[]` as const)

/** The text of a statement, and the id of each parameter's type. 0 leaves the type to the text. */
export interface TypedText {
  readonly text: string
  readonly types?: ReadonlyArray<number>
}

/**
 * Builds a statement around the list `$1,$2,...`. For a parameter without a type, PostgreSQL would prefer another
 * role's overload that takes `text`. The types are sent beside the text where possible, because PostgreSQL copies each
 * cast of a `CALL` three times whenever it runs that statement.
 */
export const withParameters = (types: ReadonlyArray<ParameterType>, toText: (list: string) => string): TypedText => ({
  text: toText(types.map((type, i) => typeof type === "string" ? `$${i + 1}` : `$${i + 1}::${type.name}`).join()),
  types: types.map((type) => typeof type === "string" ? TYPE_OIDS[type] : 0)
})
