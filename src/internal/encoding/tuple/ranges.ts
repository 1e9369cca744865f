/**
 * Every range that is derived from a key prefix is built here.
 *
 * A byte prefix is not a tuple prefix. Strings, byte strings and nested tuples end in `00`, and a `00` inside them is
 * escaped as `00 FF`. So packed `"a\0"` starts with the bytes of packed `"a"`, and packed `["org", 1, null]` (nested) with
 * those of `["org", 1]`. No element starts with `FF`, which makes `prefix + FF` the exact end of a tuple's keys.
 */
import { assertBytes, type Element, escapeByte, TupleError } from "./element.ts"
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

/** The exclusive end of a packed tuple and of all tuples that extend it. A skip scan continues here. */
export const endOf = (packed: Uint8Array): Uint8Array => append(packed, escapeByte)

/** A packed tuple and all tuples that extend it. */
export const subtree = (packed: Uint8Array): KeyRange => ({ begin: packed, end: endOf(packed) })

/** All tuples that extend a packed tuple, without the tuple itself. */
export const descendants = (packed: Uint8Array): KeyRange => ({ begin: append(packed, 0), end: endOf(packed) })

/** The keys under `parent` whose next element is a nested tuple that starts with `elements`, such as tuids by prefix. */
export const nestedSubtree = (elements: ReadonlyArray<Element>, parent: Uint8Array): KeyRange =>
  // The last byte terminates the nested tuple.
  subtree(packTuple([elements], parent).slice(0, -1))

/** Whether a key starts with these bytes. Use `inSubtree` if they are a packed tuple. */
export const hasRawPrefix = (key: Uint8Array, prefix: Uint8Array): boolean => {
  if (key.length < prefix.length) return false
  // Neighbouring prefixes differ in their last bytes.
  for (let i = prefix.length - 1; i >= 0; i--) if (key[i] !== prefix[i]) return false
  return true
}

/** Whether a key is in `subtree(packed)`. */
export const inSubtree = (key: Uint8Array, packed: Uint8Array): boolean =>
  key[packed.length] !== escapeByte && hasRawPrefix(key, packed)

/**
 * The exclusive end of all keys that start with these bytes (FoundationDB's `strinc`). Only for a directory's prefix,
 * which no other directory's prefix extends and which arbitrary bytes may follow.
 */
export const endOfRawPrefix = (prefix: Uint8Array): Uint8Array => {
  assertBytes(prefix, "the prefix")
  let length = prefix.length
  while (length > 0 && prefix[length - 1] === 0xff) length--
  if (length === 0) {
    throw new TupleError({
      reason: "NoSuccessor",
      message: "no key comes after all keys with this prefix: it is empty, or holds only bytes 0xff",
      path: []
    })
  }
  const successor = new Uint8Array(prefix.subarray(0, length))
  successor[length - 1]!++
  return successor
}
