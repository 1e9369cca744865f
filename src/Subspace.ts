/**
 * A subspace is the set of all keys with a common prefix. It packs tuples into keys under that prefix and unpacks them
 * again.
 *
 * Two subspaces share no keys unless one prefix starts with the other. A subspace is an immutable value and does not
 * access the store.
 *
 * @since 0.1.0
 */
import * as Predicate from "effect/Predicate"
import { assertBytes, TupleError } from "./internal/encoding/tuple/element.ts"
import * as Ranges from "./internal/encoding/tuple/ranges.ts"
import * as Tuple from "./Tuple.ts"

const TypeId = "~effect-dgen/Subspace"

/**
 * The set of keys that start with `prefix`.
 *
 * @since 0.1.0
 * @category models
 */
export interface Subspace {
  readonly [TypeId]: typeof TypeId

  /** The prefix of all keys in this subspace. Do not modify it. */
  readonly prefix: Uint8Array

  /** Returns the key of a tuple in this subspace. Throws a `TupleError` in the same cases as `Tuple.pack`. */
  pack(tuple: Tuple.Tuple): Uint8Array

  /**
   * Returns the key of a tuple with exactly one incomplete versionstamp, and the offset of the versionstamp in the key.
   * Throws a `TupleError` in the same cases as `Tuple.packVersionstamped`.
   */
  packVersionstamped(tuple: Tuple.Tuple): Tuple.Versionstamped

  /**
   * Returns the tuple of a key. Throws a `TupleError` if the key is not in this subspace, or if the bytes after the
   * prefix are not a tuple.
   */
  unpack(key: Uint8Array): Array<Tuple.Element>

  /**
   * Returns whether a key starts with this subspace's prefix, or is equal to it. A prefix that was created from a tuple
   * matches whole elements only: the subspace `["a"]` does not contain the key of `["a\0"]`, although that key starts
   * with the same bytes.
   */
  contains(key: Uint8Array): boolean

  /**
   * Returns the range of all keys in this subspace that extend `tuple` (default `[]`) by at least one element. The
   * range excludes the key of `tuple` itself. Throws a `TupleError` in the same cases as `Tuple.pack`.
   */
  range(tuple?: Tuple.Tuple): Tuple.KeyRange

  /**
   * Returns the nested subspace whose prefix is extended by `elements`. Throws a `TupleError` in the same cases as
   * `Tuple.pack`.
   */
  sub(...elements: Tuple.Tuple): Subspace
}

class SubspaceImpl implements Subspace {
  readonly [TypeId]: typeof TypeId = TypeId
  readonly prefix: Uint8Array
  /** Whether the prefix ends in a packed tuple element rather than in raw bytes. */
  readonly endsInElement: boolean

  // Takes ownership of `prefix`.
  constructor(prefix: Uint8Array, endsInElement: boolean) {
    this.prefix = prefix
    this.endsInElement = endsInElement
  }

  pack(tuple: Tuple.Tuple): Uint8Array {
    return Tuple.pack(tuple, this.prefix)
  }

  packVersionstamped(tuple: Tuple.Tuple): Tuple.Versionstamped {
    return Tuple.packVersionstamped(tuple, this.prefix)
  }

  unpack(key: Uint8Array): Array<Tuple.Element> {
    if (!this.contains(key)) {
      throw new TupleError({
        reason: "OutsideSubspace",
        message: "the key is not in this subspace: it does not begin with the subspace's prefix",
        path: []
      })
    }
    return Tuple.unpack(key, this.prefix.length)
  }

  contains(key: Uint8Array): boolean {
    assertBytes(key, "the key")
    return this.endsInElement ? Ranges.inSubtree(key, this.prefix) : Ranges.hasRawPrefix(key, this.prefix)
  }

  range(tuple: Tuple.Tuple = []): Tuple.KeyRange {
    return Tuple.range(tuple, this.prefix)
  }

  sub(...elements: Tuple.Tuple): Subspace {
    return new SubspaceImpl(Tuple.pack(elements, this.prefix), this.endsInElement || elements.length > 0)
  }
}

/**
 * Creates a subspace from a raw prefix, which is copied, or from a tuple, which is packed. Without an argument, it
 * returns the subspace of all keys.
 *
 * **Details**
 *
 * Throws a `TupleError` if `prefix` is neither a `Uint8Array` nor a tuple, and in the same cases as `Tuple.pack`.
 *
 * **Example** (Nested subspaces)
 *
 * ```ts import.meta.vitest
 * import { Subspace } from "effect-dgen"
 *
 * const users = Subspace.make(["users"])
 * const ada = users.sub("ada")
 *
 * ada.unpack(ada.pack(["age"]))
 * // => ["age"]
 * users.unpack(ada.pack(["age"]))
 * // => ["ada", "age"]
 * users.contains(Subspace.make(["groups"]).pack([1]))
 * // => false
 * ```
 *
 * @since 0.1.0
 * @category constructors
 */
export const make = (prefix: Uint8Array | Tuple.Tuple = []): Subspace =>
  prefix instanceof Uint8Array
    ? new SubspaceImpl(new Uint8Array(prefix), false)
    : new SubspaceImpl(Tuple.pack(prefix), prefix.length > 0)

/**
 * Returns whether a value is a `Subspace`.
 *
 * @since 0.1.0
 * @category guards
 */
export const isSubspace = (value: unknown): value is Subspace => Predicate.hasProperty(value, TypeId)
