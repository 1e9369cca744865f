/**
 * Encodes tuples as keys. The format is FoundationDB's tuple encoding, and is byte-compatible with its other language
 * bindings.
 *
 * A tuple is an array of elements. Packed tuples sort element by element, and a tuple sorts before every longer tuple
 * that starts with it. Keys with common leading elements are therefore adjacent and can be read as one range.
 *
 * The encoding is canonical: equal tuples produce equal bytes, and `unpack` accepts only bytes that `pack` can produce,
 * so two different keys never decode to the same tuple. `1` and `1n` are the same element. Unpacking returns the values
 * that were packed, with three exceptions:
 *
 * - An integer is returned as a `number` if it is a safe integer, and as a `bigint` otherwise.
 * - A `Double` is returned as a plain `number` if that number has the same encoding.
 * - A `Buffer` is returned as a plain `Uint8Array`.
 *
 * Strings must not contain lone surrogates. A `number` is packed as an integer if it is a safe integer, and as a double
 * otherwise, including `NaN`, the infinities and integers beyond `Number.MAX_SAFE_INTEGER`. The number `-0`, which
 * `Math.round(-0.2)` returns, is the integer 0. Only a `Double` or a `Float` keeps the sign of zero.
 *
 * All integers sort before all doubles, so `[2]` sorts before `[0.5]`. To sort integers and fractions numerically, wrap
 * all of them in `Double`. The keys of a secondary index need no wrapper, because `find` compares their numbers by value.
 *
 * @since 0.1.0
 */
import * as Result from "effect/Result"
import { type Element, TupleError } from "./internal/base/encoding/tuple/element.ts"
import * as Ranges from "./internal/base/encoding/tuple/ranges.ts"
import { unpackTuple } from "./internal/base/encoding/tuple/reader.ts"
import { packTuple } from "./internal/base/encoding/tuple/writer.ts"

export { Double, type Element, Float, TupleError, Uuid, Versionstamp } from "./internal/base/encoding/tuple/element.ts"

/**
 * An array of elements. An element is `null`, a boolean, a number, a bigint, a string, a `Uint8Array`, a `Float`, a
 * `Double`, a `Uuid`, a `Versionstamp` or a nested tuple.
 *
 * @since 0.1.0
 * @category models
 */
export type Tuple = ReadonlyArray<Element>

/**
 * The keys from `begin` (inclusive) to `end` (exclusive).
 *
 * @since 0.1.0
 * @category models
 */
export interface KeyRange {
  readonly begin: Uint8Array
  readonly end: Uint8Array
}

/**
 * Packs a tuple into bytes, after the optional `prefix`.
 *
 * **Details**
 *
 * For a tuple of strings, bytes and numbers, the result is the only allocation.
 *
 * Throws a `TupleError` that identifies the element if the tuple contains a value of an unsupported type, a string with
 * a lone surrogate, an integer of more than 255 bytes, more than 100 levels of nesting, or an incomplete versionstamp.
 * It also throws if the result would exceed 10,000,000 bytes.
 *
 * **Example** (Keys sort by their elements)
 *
 * ```ts import.meta.vitest
 * import { Tuple } from "effect-dgen"
 *
 * const keys = [["b"], ["a", 10], ["a", 9], ["a"]].map((tuple) => Tuple.pack(tuple))
 *
 * keys.sort(Tuple.compareBytes).map((key) => Tuple.unpack(key))
 * // => [["a"], ["a", 9], ["a", 10], ["b"]]
 * ```
 *
 * @since 0.1.0
 * @category encoding
 */
export const pack = (tuple: Tuple, prefix?: Uint8Array): Uint8Array => packTuple(tuple, prefix)

/**
 * Packs a tuple like `pack`, but returns a `Result` instead of throwing a `TupleError`. Use it for untrusted input.
 *
 * @since 0.1.0
 * @category encoding
 */
export const packResult = (tuple: Tuple, prefix?: Uint8Array): Result.Result<Uint8Array, TupleError> =>
  asResult(() => packTuple(tuple, prefix))

/**
 * Unpacks the tuple in `bytes`, from `offset` (default 0) to the end. The elements share no memory with `bytes`.
 *
 * **Details**
 *
 * The input may be untrusted. Bytes that are not the canonical encoding of a tuple are rejected with a
 * `TupleError` that reports the offset: truncated elements, unknown type codes, invalid UTF-8, integers that are not in
 * their shortest form, and more than 100 levels of nesting.
 *
 * @since 0.1.0
 * @category decoding
 */
export const unpack = (bytes: Uint8Array, offset = 0): Array<Element> => unpackTuple(bytes, offset)

/**
 * Unpacks a tuple like `unpack`, but returns a `Result` instead of throwing a `TupleError`. Use it for untrusted input.
 *
 * **Example** (Rejecting invalid bytes)
 *
 * ```ts import.meta.vitest
 * import { Result } from "effect"
 * import { Tuple } from "effect-dgen"
 *
 * Result.isFailure(Tuple.unpackResult(Uint8Array.of(0xff)))
 * // => true
 * ```
 *
 * @since 0.1.0
 * @category decoding
 */
export const unpackResult = (bytes: Uint8Array, offset = 0): Result.Result<Array<Element>, TupleError> =>
  asResult(() => unpackTuple(bytes, offset))

const asResult = <A>(evaluate: () => A): Result.Result<A, TupleError> => {
  try {
    return Result.succeed(evaluate())
  } catch (error) {
    if (error instanceof TupleError) return Result.fail(error)
    throw error
  }
}

/**
 * Returns the range of all keys that extend `tuple` by at least one element. The range excludes the key of `tuple`
 * itself.
 *
 * **Details**
 *
 * Throws a `TupleError` in the same cases as `pack`.
 *
 * **Example** (All keys under a tuple)
 *
 * ```ts import.meta.vitest
 * import { Tuple } from "effect-dgen"
 *
 * const { begin, end } = Tuple.range(["users"])
 * const isIn = (tuple: Tuple.Tuple) => {
 *   const key = Tuple.pack(tuple)
 *   return Tuple.compareBytes(begin, key) <= 0 && Tuple.compareBytes(key, end) < 0
 * }
 *
 * isIn(["users", "ada"])
 * // => true
 * isIn(["users"])
 * // => false
 * isIn(["usershop", 1])
 * // => false
 * ```
 *
 * @since 0.1.0
 * @category ranges
 */
export const range = (tuple: Tuple, prefix?: Uint8Array): KeyRange => Ranges.descendants(packTuple(tuple, prefix))

/**
 * Compares two tuples in the order of their packed bytes.
 *
 * **Details**
 *
 * Throws a `TupleError` in the same cases as `pack`.
 *
 * **Example** (Integers sort before doubles)
 *
 * ```ts import.meta.vitest
 * import { Tuple } from "effect-dgen"
 *
 * Tuple.compare([2], [0.5])
 * // => -1
 * Tuple.compare([new Tuple.Double(2)], [new Tuple.Double(0.5)])
 * // => 1
 * ```
 *
 * @since 0.1.0
 * @category ordering
 */
export const compare = (a: Tuple, b: Tuple): -1 | 0 | 1 => compareBytes(pack(a), pack(b))

/**
 * Compares two keys lexicographically. A key sorts before every longer key that starts with it.
 *
 * @since 0.1.0
 * @category ordering
 */
export const compareBytes = (a: Uint8Array, b: Uint8Array): -1 | 0 | 1 => {
  const shared = Math.min(a.length, b.length)
  for (let i = 0; i < shared; i++) {
    if (a[i] !== b[i]) return a[i]! < b[i]! ? -1 : 1
  }
  if (a.length === b.length) return 0
  return a.length < b.length ? -1 : 1
}

/**
 * Returns whether two keys contain the same bytes.
 *
 * @since 0.1.0
 * @category ordering
 */
export const equalsBytes = (a: Uint8Array, b: Uint8Array): boolean => a.length === b.length && compareBytes(a, b) === 0
