/**
 * Builds key ranges from prefixes. All such ranges must be built here.
 *
 * A byte prefix is not a tuple prefix. Strings, byte strings and nested tuples end in `00`, and a `00` inside them is
 * escaped as `00 FF`. The packed `"a\0"` therefore starts with the bytes of the packed `"a"`, and the nested tuple
 * `["org", 1, null]` starts with the bytes of `["org", 1]`. No element starts with `FF`, so `prefix + FF` is the exact
 * end of a tuple's range.
 */
import { assertBytes, type Element, escapeByte, tupleError } from "./element.ts"
import { packTuple } from "./writer.ts"

interface KeyRange {
  readonly begin: Uint8Array
  readonly end: Uint8Array
}

const append = (key: Uint8Array, byte: number): Uint8Array => {
  const longer = new Uint8Array(key.length + 1)
  longer.set(key)
  longer[key.length] = byte
  return longer
}

/**
 * Returns the exclusive end key of a packed tuple and all tuples that extend it. A scan can continue from this key to
 * skip all of those tuples.
 */
export const endOf = (packed: Uint8Array): Uint8Array => append(packed, escapeByte)

/** Returns the range of a packed tuple and all tuples that extend it. */
export const subtree = (packed: Uint8Array): KeyRange => ({ begin: packed, end: endOf(packed) })

/** Returns the range of all tuples that extend a packed tuple, excluding the tuple itself. */
export const descendants = (packed: Uint8Array): KeyRange => ({ begin: append(packed, 0), end: endOf(packed) })

/**
 * Returns the range of keys under `parent` whose next element is a nested tuple that starts with `elements`. It is used
 * to select tuids by prefix.
 */
export const nestedSubtree = (elements: ReadonlyArray<Element>, parent: Uint8Array): KeyRange =>
  // The last byte terminates the nested tuple.
  subtree(packTuple([elements], parent).slice(0, -1))

/**
 * Returns the range of keys under `parent` whose next element is a string that starts with `text`. With `elements`, that
 * element is a nested tuple, in which such a string follows `elements`.
 */
export const stringSubtree = (text: string, parent: Uint8Array, elements?: ReadonlyArray<Element>): KeyRange =>
  // The last bytes terminate the string and the nested tuple.
  subtree(elements ? packTuple([[...elements, text]], parent).slice(0, -2) : packTuple([text], parent).slice(0, -1))

/** Returns whether `key` starts with the bytes of `prefix`. Use `inSubtree` if the prefix is a packed tuple. */
const hasRawPrefix = (key: Uint8Array, prefix: Uint8Array): boolean => {
  if (key.length < prefix.length) return false
  // Compare backwards, because adjacent prefixes differ in their last bytes.
  for (let i = prefix.length - 1; i >= 0; i--) if (key[i] !== prefix[i]) return false
  return true
}

/** Returns whether `key` is in `subtree(packed)`. */
export const inSubtree = (key: Uint8Array, packed: Uint8Array): boolean =>
  key[packed.length] !== escapeByte && hasRawPrefix(key, packed)

/**
 * Returns the exclusive end of all keys that start with `prefix` (FoundationDB's `strinc`). Use this function only for
 * a directory prefix. Unlike a packed tuple, a directory prefix can be followed by arbitrary bytes, and no other
 * directory's prefix starts with it.
 */
export const endOfRawPrefix = (prefix: Uint8Array): Uint8Array => {
  assertBytes(prefix, "the prefix")
  let length = prefix.length
  while (length > 0 && prefix[length - 1] === 0xff) length--
  if (length === 0) {
    throw tupleError("NoSuccessor", "the prefix has no successor, because it is empty or consists only of 0xff bytes")
  }
  const successor = new Uint8Array(prefix.subarray(0, length))
  successor[length - 1]!++
  return successor
}
