/**
 * Orders the entries of an index by the values of their numbers. The store cannot: it sorts all integers before all
 * `Float`s, and those before all doubles, so 10 lies before 2.5. But it does sort each of these three _kinds_ by value.
 * The entries that precede a key are therefore a few ranges of the store, and no stored key has to change.
 *
 * A _position_ is the key of an entry without the prefix of its index, or a bound between such keys.
 *
 * 1. Numbers with the same value are different keys, and keep the store's order: an integer, a `Float`, a double.
 * 2. A `NaN` lies beyond the infinity that has its sign. JavaScript's own `NaN` follows `Infinity`.
 * 3. Tuids keep the store's order, as does whatever follows the first `MAX_NUMBERS` numbers of a key.
 */
import * as Effect from "effect/Effect"
import * as Tuple from "../../../../Tuple.ts"
import * as Bytes from "../../../base/encoding/bytes.ts"
import { keyAfter } from "../../../base/encoding/singleKey.ts"
import { Code, escapeByte } from "../../../base/encoding/tuple/element.ts"
import { endOf } from "../../../base/encoding/tuple/ranges.ts"
import { unpackLeading } from "../../../base/encoding/tuple/reader.ts"
import { allReads } from "../../../base/runtime/eager.ts"

/** Each number of a bound or a cursor costs up to two range reads, so this limits the reads of a page. */
const MAX_NUMBERS = 32

export type Side = "before" | "after"

/** Sorted ranges of positions that do not touch each other. */
export type Selection = ReadonlyArray<Tuple.KeyRange>

/**
 * Sorted positions that divide an index in two. The entries up to the first position are before the cut, those up to
 * the second are after it, those up to the third are before it again, and so on.
 */
export type Cut = ReadonlyArray<Uint8Array>

/** The type codes at which the three kinds begin, and the one at which the last kind ends. */
const KIND_CODES = [Code.negativeIntegerEnd, Code.float, Code.double, Code.double + 1]

const INTEGER = 0
const FLOAT = 1
const DOUBLE = 2

/** Returns the kind of number that has a type code, or `undefined` if the code is that of another type. */
const kindOf = (code: number): number | undefined => {
  if (code >= Code.negativeIntegerEnd && code <= Code.positiveIntegerEnd) return INTEGER
  if (code === Code.float) return FLOAT
  return code === Code.double ? DOUBLE : undefined
}

const beginOfKind = (kind: number): Uint8Array => Uint8Array.of(KIND_CODES[kind]!)

/** A number in a position, with the offsets of its bytes. */
interface PackedNumber {
  readonly kind: number
  readonly value: number | bigint
  readonly isNegative: boolean
  readonly begin: number
  readonly end: number
}

/** Finds the numbers of the index key with which a position begins, also in nested tuples. It stops at damaged bytes. */
const findNumbers = (position: Uint8Array): ReadonlyArray<PackedNumber> => {
  const numbers: Array<PackedNumber> = []
  let depth = position[0] === Code.nested ? 1 : 0
  let offset = 1
  while (depth > 0 && numbers.length < MAX_NUMBERS) {
    const code = position[offset]
    if (code === Code.nested) {
      depth++
      offset++
    } else if (code === Code.null) {
      const isNull = position[offset + 1] === escapeByte
      if (!isNull) depth--
      offset += isNull ? 2 : 1
    } else {
      const read = unpackLeading(position, offset, 1)
      if (read === undefined) break
      const kind = kindOf(code!)
      if (kind !== undefined) {
        const element = read.elements[0] as number | bigint | Tuple.Float | Tuple.Double
        const value = typeof element === "object" ? element.value : element
        // Only the bytes have the sign of a `NaN`.
        const isNegative = kind === INTEGER ? value < 0 : position[offset + 1]! < 0x80
        numbers.push({ kind, value, isNegative, begin: offset, end: read.offset })
      }
      offset = read.offset
    }
  }
  return numbers
}

/** Returns the bytes that lie just before or just after the numbers of `kind` that have the value of `number`. */
const placeAmong = (kind: number, { isNegative, value }: PackedNumber, side: Side): Uint8Array => {
  const beyondAll = beginOfKind(isNegative ? kind : kind + 1)
  if (kind === INTEGER) {
    if (typeof value === "number" && !Number.isFinite(value)) return beyondAll
    const floor = typeof value === "bigint" ? value : BigInt(Math.floor(value))
    return Tuple.pack([floor < value || side === "after" ? floor + 1n : floor])
  }
  const pack = (number: number) => Tuple.pack([kind === FLOAT ? new Tuple.Float(number) : new Tuple.Double(number)])
  if (Number.isNaN(value)) {
    if (isNegative) return side === "before" ? beyondAll : pack(-Infinity)
    return side === "after" ? beyondAll : endOf(pack(Infinity))
  }
  const nearest = kind === FLOAT ? Math.fround(Number(value)) : Number(value)
  const isAfterNearest = side === "after" ? nearest <= value : nearest < value
  // The store has -0 before 0, and their values are equal.
  return isAfterNearest ? endOf(pack(nearest || 0)) : pack(nearest || -0)
}

/**
 * Returns the cut at a position. It differs from the store's order in two ranges for each number: the greater numbers
 * of an earlier kind, and the smaller numbers of a later kind.
 *
 * If a bound ends with a number, the cut is before all numbers of that value, whatever their kinds.
 */
export const cutAt = (position: Uint8Array): Cut => {
  const cut = [position]
  for (const number of findNumbers(position)) {
    const under = (bytes: Uint8Array) => Bytes.concat(position.subarray(0, number.begin), bytes)
    const endsBound = number.end === position.length
    if (endsBound) cut[0] = under(placeAmong(INTEGER, number, "before"))
    const ownKind = endsBound ? INTEGER : number.kind
    for (const kind of [INTEGER, FLOAT, DOUBLE]) {
      if (kind < ownKind) cut.push(under(placeAmong(kind, number, "after")), under(beginOfKind(kind + 1)))
      if (kind > ownKind) cut.push(under(beginOfKind(kind)), under(placeAmong(kind, number, "before")))
    }
  }
  return cut.sort(Tuple.compareBytes)
}

const FIRST_POSITION = new Uint8Array(0)

const END_POSITION = Uint8Array.of(escapeByte)

/** Returns the part of a selection that is on one side of a cut. */
export const keep = (selection: Selection, side: Side, cut: Cut): Selection => {
  const edges = [FIRST_POSITION, ...cut, END_POSITION]
  const kept: Array<{ begin: Uint8Array; end: Uint8Array }> = []
  for (const range of selection) {
    for (let i = side === "before" ? 0 : 1; i + 1 < edges.length; i += 2) {
      const begin = Tuple.compareBytes(range.begin, edges[i]!) > 0 ? range.begin : edges[i]!
      const end = Tuple.compareBytes(range.end, edges[i + 1]!) < 0 ? range.end : edges[i + 1]!
      if (Tuple.compareBytes(begin, end) >= 0) continue
      const previous = kept.at(-1)
      if (previous !== undefined && Tuple.equalsBytes(previous.end, begin)) previous.end = end
      else kept.push({ begin, end })
    }
  }
  return kept
}

/** Splits a selection behind an entry: `passed` is what a reader in this direction has seen, including that entry. */
export const splitBehind = (
  selection: Selection,
  entry: Uint8Array,
  reverse: boolean
): { readonly passed: Selection; readonly remaining: Selection } => {
  const cut = cutAt(reverse ? entry : keyAfter(entry))
  const [before, after] = [keep(selection, "before", cut), keep(selection, "after", cut)]
  return reverse ? { passed: after, remaining: before } : { passed: before, remaining: after }
}

export const includes = (selection: Selection, position: Uint8Array): boolean =>
  selection.some(({ begin, end }) => Tuple.compareBytes(begin, position) <= 0 && Tuple.compareBytes(position, end) < 0)

const compare = (a: Uint8Array, b: Uint8Array): number => {
  let i = 0
  while (i < a.length && a[i] === b[i]) i++
  // The store's order is right unless the first difference is between two kinds of number.
  const [kindOfA, kindOfB] = [kindOf(a[i] ?? Code.null), kindOf(b[i] ?? Code.null)]
  if (kindOfA === undefined || kindOfB === undefined || kindOfA === kindOfB) return Tuple.compareBytes(a, b)
  return cutAt(b).filter((edge) => Tuple.compareBytes(edge, a) <= 0).length % 2 === 0 ? -1 : 1
}

interface Positioned {
  readonly position: Uint8Array
}

export const sort = <Row extends Positioned>(rows: ReadonlyArray<Row>, reverse: boolean): Array<Row> =>
  rows.toSorted((a, b) => compare(a.position, b.position) * (reverse ? -1 : 1))

/**
 * Reads the first `limit` entries of a selection. `read` returns the first `limit` rows of a range in the store's order.
 *
 * The ranges are read together. If a read has reached its limit at 10, the rest of its range can still contain 2.5. So
 * a further round reads the unread ranges that precede the last entry. There are none if that entry has no number.
 */
export const readInOrder = Effect.fnUntraced(function*<Row extends Positioned>(
  selection: Selection,
  { limit, reverse }: { readonly limit: number; readonly reverse: boolean },
  read: (range: Tuple.KeyRange) => Effect.Effect<ReadonlyArray<Row>>
): Effect.fn.Return<ReadonlyArray<Row>> {
  let rows: ReadonlyArray<Row> = []
  let ranges = selection
  while (ranges.length > 0) {
    const parts = yield* allReads(ranges.map(read))
    rows = sort(rows.concat(...parts), reverse).slice(0, limit)
    if (rows.length < limit) break
    const unread = ranges.flatMap(({ begin, end }, i) => {
      const last = parts[i]![limit - 1]?.position
      if (last === undefined) return []
      return [reverse ? { begin, end: last } : { begin: keyAfter(last), end }]
    })
    ranges = splitBehind(unread, rows.at(-1)!.position, reverse).passed
  }
  return rows
})
