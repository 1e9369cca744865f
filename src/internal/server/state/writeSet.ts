/**
 * Buffers the writes of one update of a server's state. An update can prove invalid or too large halfway through, and
 * must then leave the transaction untouched.
 *
 * An update is first computed as changes of single rows. The methods here convert those changes for the two forms in
 * which many rows share one stored value, a _pack_:
 *
 * - A large state is rewritten in several packs if writing each row would exceed the transaction's size limit
 *   (`packs.ts`).
 * - A small state can be one pack in the server's header, a `PackedState`, so that a message writes one key
 *   (`packedState.ts`).
 */
import {
  KEY_LIMIT_BYTES,
  KEY_PREFIX_ALLOWANCE_BYTES,
  type KeyValue,
  TRANSACTION_LIMIT_BYTES
} from "../../../Backend.ts"
import * as Tuple from "../../../Tuple.ts"
import * as Bytes from "../../base/encoding/bytes.ts"
import { type Path, Unstorable } from "../../base/encoding/codecError.ts"
import type { Attempt } from "../../store/transaction/attempt/attempt.ts"
import { type PackedState, repack, type RowChange, unpackState } from "./packedState.ts"
import * as Packs from "./packs.ts"
import { rowSize } from "./read.ts"

/** The most that an update writes row by row. It leaves room for the transaction's later writes. */
const MAX_UNPACKED_BYTES = 8_000_000

/** The bytes that an update leaves for the transaction's bookkeeping, such as removing the handled messages. */
const RESERVED_BYTES = 200_000

const isSet = (change: RowChange): change is KeyValue => change.value !== undefined

/** The buffered writes of one state update, in order. No write clears a key that an earlier one has set. */
export class StateWriteSet {
  /** The bytes that the writes add to a transaction's size, as `Attempt` counts them. */
  cost = 0
  /** The packs of the state after the writes. */
  packs = Packs.NO_PACKS
  readonly #writes: Array<RowChange> = []
  readonly #tenantPrefix: Uint8Array
  readonly #prefix: Uint8Array

  /** `prefix` is the key prefix of the state. The key size limit excludes `tenantPrefix`. */
  constructor(tenantPrefix: Uint8Array, prefix: Uint8Array) {
    this.#tenantPrefix = tenantPrefix
    this.#prefix = prefix
  }

  /** Sets a row, and returns its contribution to the state's size. */
  set(key: Uint8Array, value: Uint8Array, path: Path): number {
    if (this.#keyCost(key) > KEY_LIMIT_BYTES) {
      const limit = KEY_LIMIT_BYTES - KEY_PREFIX_ALLOWANCE_BYTES + this.#tenantPrefix.length
      throw new Unstorable(
        path,
        `the key has ${key.length} bytes, but the limit is ${limit}. Shorten the names and ids in its path, or ` +
          "store the value under one key with StateCodec.term"
      )
    }
    this.#writes.push({ key, end: undefined, value })
    // The key also counts as both ends of its conflict range, whose end is one byte longer.
    this.cost += 3 * this.#keyCost(key) + 1 + value.length
    return this.sizeOf(key, value.length)
  }

  sizeOf(key: Uint8Array, valueLength: number): number {
    return rowSize(this.#prefix, key, valueLength)
  }

  clear(key: Uint8Array): void {
    this.#writes.push({ key, end: undefined, value: undefined })
    // The cleared range and its conflict range each have two ends.
    this.cost += 4 * this.#keyCost(key) + 2
  }

  clearRange(begin: Uint8Array, end: Uint8Array): void {
    this.#writes.push({ key: begin, end, value: undefined })
    this.cost += 2 * (this.#keyCost(begin) + this.#keyCost(end))
  }

  /** Adds the writes that remove the changed rows from the stored packs, so that no row is stored twice. */
  evictFrom(packs: ReadonlyArray<Packs.Pack>): void {
    if (packs.length === 0) return
    const remaining = Packs.evict(packs, this.#ranges())
    remaining.forEach((pack, index) => {
      if (pack.suffixes.length === 0) this.clear(pack.key)
      else if (pack !== packs[index]) this.set(pack.key, pack.value, [])
    })
    this.packs = remaining.filter(({ suffixes }) => suffixes.length > 0)
  }

  /** Whether the writes can be applied row by row, without considering a rewrite in packs. */
  isSmall(tx: Attempt): boolean {
    return this.cost <= MAX_UNPACKED_BYTES && this.fits(tx)
  }

  fits(tx: Attempt): boolean {
    return tx.size + this.cost + RESERVED_BYTES <= TRANSACTION_LIMIT_BYTES
  }

  /** Returns the rows that a state with the unpacked `rows` has after these writes, in key order. */
  appliedTo(rows: ReadonlyArray<KeyValue>): ReadonlyArray<KeyValue> {
    const isChanged = new Uint8Array(rows.length)
    if (rows.length > 0) {
      const suffixes = rows.map(({ key }) => Packs.suffixOf(key, this.#prefix))
      const markChanged = (index: number) => {
        isChanged[index] = 1
      }
      for (const range of this.#ranges()) Packs.forEachIndexIn(suffixes, range, markChanged)
    }
    const sets = this.#writes.filter(isSet).filter((row) => !Packs.isPack(row, this.#prefix))
    return Packs.sortRows([...rows.filter((_, i) => isChanged[i] === 0), ...sets])
  }

  /** Returns a packed state with these writes applied. Throws `CodecError` if it is damaged. */
  appliedToPacked(packed: PackedState): PackedState {
    return repack(packed, this.#writes, this.#prefix.length)
  }

  /**
   * For a state that outgrows its header: returns new writes that store each row of the updated state under its own
   * key.
   */
  toSeparateRows(packed: PackedState): StateWriteSet {
    const separate = new StateWriteSet(this.#tenantPrefix, this.#prefix)
    for (const { key, value } of this.appliedTo(unpackState(packed, this.#prefix))) separate.set(key, value, [])
    return separate
  }

  /** Returns other writes, which turn the `stored` rows into `rows` and touch only those that differ. */
  toDifference(stored: ReadonlyArray<KeyValue>, rows: ReadonlyArray<KeyValue>): StateWriteSet {
    const difference = new StateWriteSet(this.#tenantPrefix, this.#prefix)
    const toWrite = new Map(rows.map((row) => [Bytes.toLatin1(row.key), row]))
    for (const { key, value } of stored) {
      const latin1 = Bytes.toLatin1(key)
      const next = toWrite.get(latin1)
      if (next === undefined) difference.clear(key)
      else if (Tuple.equalsBytes(next.value, value)) toWrite.delete(latin1)
    }
    for (const { key, value } of toWrite.values()) difference.set(key, value, [])
    return difference
  }

  /** Returns other writes, which replace the whole state with the ordered `rows`, in packs. */
  toRewriteInPacks(rows: ReadonlyArray<KeyValue>): StateWriteSet {
    const packed = Packs.pack(rows, this.#prefix)
    const rewrite = new StateWriteSet(this.#tenantPrefix, this.#prefix)
    clearSubtree(rewrite, this.#prefix)
    for (const { key, value } of packed.rows) rewrite.set(key, value, [])
    rewrite.packs = packed.packs
    return rewrite
  }

  apply(tx: Attempt): void {
    for (const { end, key, value } of this.#writes) {
      if (value !== undefined) tx.set(key, value)
      else if (end === undefined) tx.clear(key)
      else tx.clearRange(key, end)
    }
  }

  #keyCost(key: Uint8Array): number {
    return key.length - this.#tenantPrefix.length + KEY_PREFIX_ALLOWANCE_BYTES
  }

  /** Returns the range of keys that each write covers, without the state's prefix. */
  #ranges(): ReadonlyArray<Packs.SuffixRange> {
    return this.#writes.map(({ end, key }) => {
      const low = Packs.suffixOf(key, this.#prefix)
      return [low, end === undefined ? `${low}\0` : Packs.suffixOf(end, this.#prefix)]
    })
  }
}

/** Clears all keys under a prefix. */
export const clearSubtree = (writes: StateWriteSet, prefix: Uint8Array): void => {
  const { begin, end } = Tuple.range([], prefix)
  writes.clearRange(begin, end)
}
