/**
 * The columns of a table's key. Each column is one tuple element. Its label appears in the documented key layout. The
 * columns give keys their TypeScript types, and let a read recognize a damaged key.
 */
import * as Tuple from "../../../Tuple.ts"
import { unpackLeading } from "../../base/encoding/tuple/reader.ts"
import { isBytes } from "../../base/platform/realms.ts"
import { isTime } from "./limits.ts"

export interface Column<out A extends Tuple.Element = Tuple.Element> {
  readonly label: string
  readonly is: (element: Tuple.Element) => element is A
  /** Whether the column is the rest of the key, as bytes that need not be a tuple. */
  readonly isRaw?: true
}

export type Columns = ReadonlyArray<Column>

/** The elements of a key with these columns. */
export type Of<C extends Columns> = { readonly [I in keyof C]: C[I] extends Column<infer A> ? A : never }

/** The first elements of a key. */
export type Prefix<K extends Tuple.Tuple> = K extends readonly [...infer Start extends Tuple.Tuple, unknown]
  ? K | Prefix<Readonly<Start>>
  : readonly []

/** Returns a constructor of columns whose elements pass a test. */
export const kind = <A extends Tuple.Element>(test: (element: Tuple.Element) => boolean) => (label: string) =>
  ({ label, is: test }) as Column<A>

export const element = kind<Tuple.Element>(() => true)
export const string = kind<string>((element) => typeof element === "string")
export const number = kind<number>((element) => typeof element === "number")
export const integer = kind<number>(Number.isSafeInteger)
export const bytes = kind<Uint8Array>(isBytes)

/** Milliseconds since the epoch. */
export const millis = kind<number>(isTime)

export const tuid = kind<Tuple.Tuple>((element) => Array.isArray(element) && element.length > 0)("tuid")

export const versionstamp = kind<Tuple.Versionstamp>((element) => element instanceof Tuple.Versionstamp)("versionstamp")

export const oneOf = <const A extends string>(label: string, values: ReadonlyArray<A>): Column<A> =>
  kind<A>((element) => values.includes(element as A))(label)

/** The rest of the key. It must be the last column. */
export const raw = (label: string): Column<Uint8Array> => ({ ...kind<Uint8Array>(() => true)(label), isRaw: true })

/** Decodes the columns that begin at `offset`. Returns their elements and their end, or `undefined` if they do not match. */
export const unpack = (
  columns: Columns,
  key: Uint8Array,
  offset: number
): { readonly elements: Tuple.Tuple; readonly offset: number } | undefined => {
  const isRaw = columns.at(-1)?.isRaw === true
  const found = unpackLeading(key, offset, isRaw ? columns.length - 1 : columns.length)
  if (found === undefined) return undefined
  const { elements } = found
  if (isRaw) elements.push(key.subarray(found.offset))
  if (!columns.every((column, index) => column.is(elements[index]!))) return undefined
  return isRaw ? { elements, offset: key.length } : found
}

/** Like `unpack`, but the columns must reach the end of the key. */
export const unpackAll = <const C extends Columns>(columns: C, key: Uint8Array, offset: number): Of<C> | undefined => {
  const found = unpack(columns, key, offset)
  return found?.offset === key.length ? found.elements as Of<C> : undefined
}
