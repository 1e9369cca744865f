/** Buffers the writes of a state update, so that they reach the transaction only if the whole update is valid. */
import { KEY_LIMIT_BYTES, KEY_PREFIX_ALLOWANCE_BYTES, type KeyValue } from "../../Backend.ts"
import * as Tuple from "../../Tuple.ts"
import * as Bytes from "../encoding/bytes.ts"
import { CodecError, type Path } from "../encoding/codecError.ts"
import type { Attempt } from "../transaction/attempt.ts"

type Write =
  | { readonly op: "set"; readonly key: Uint8Array; readonly value: Uint8Array }
  | { readonly op: "clear"; readonly key: Uint8Array }
  | { readonly op: "clearRange"; readonly begin: Uint8Array; readonly end: Uint8Array }

/** The buffered writes of one state update, in order. */
export class StateWriteSet {
  readonly #writes: Array<Write> = []
  readonly #keyLimit: number

  /** The key size limit excludes `tenantPrefix`. */
  constructor(tenantPrefix: Uint8Array) {
    this.#keyLimit = KEY_LIMIT_BYTES - KEY_PREFIX_ALLOWANCE_BYTES + tenantPrefix.length
  }

  set(key: Uint8Array, value: Uint8Array, path: Path): void {
    if (key.length > this.#keyLimit) {
      throw new CodecError(
        path,
        `the key has ${key.length} bytes, but the limit is ${this.#keyLimit}. Shorten the names and ids in its path, or ` +
          "store the value under one key with StateCodec.term"
      )
    }
    this.#writes.push({ op: "set", key, value })
  }

  clear(key: Uint8Array): void {
    this.#writes.push({ op: "clear", key })
  }

  clearRange(begin: Uint8Array, end: Uint8Array): void {
    this.#writes.push({ op: "clearRange", begin, end })
  }

  /**
   * Writes only the difference between the stored `rows` and the buffered rows. Returns `false` and writes nothing if
   * that would add more than `limitBytes` to the transaction's size.
   */
  replace(tx: Attempt, rows: ReadonlyArray<KeyValue>, limitBytes: number): boolean {
    const staleKeys: Array<Uint8Array> = []
    const toWrite = new Map<string, KeyValue>()
    for (const write of this.#writes) if (write.op === "set") toWrite.set(Bytes.toLatin1(write.key), write)
    for (const { key, value } of rows) {
      const latin1 = Bytes.toLatin1(key)
      const next = toWrite.get(latin1)
      if (next === undefined) staleKeys.push(key)
      else if (Tuple.equalsBytes(next.value, value)) toWrite.delete(latin1)
    }
    // Keys count several times towards the transaction's size, as in `Attempt.clear` and `Attempt.set`.
    let bytes = staleKeys.reduce((sum, key) => sum + 4 * key.length, 0)
    for (const { key, value } of toWrite.values()) bytes += 3 * key.length + value.length
    if (bytes > limitBytes) return false
    for (const key of staleKeys) tx.clear(key)
    for (const { key, value } of toWrite.values()) tx.set(key, value)
    return true
  }

  apply(tx: Attempt): void {
    for (const write of this.#writes) {
      if (write.op === "set") tx.set(write.key, write.value)
      else if (write.op === "clear") tx.clear(write.key)
      else tx.clearRange(write.begin, write.end)
    }
  }
}

/** Clears all keys under a prefix. */
export const clearSubtree = (writes: StateWriteSet, prefix: Uint8Array): void => {
  const { begin, end } = Tuple.range([], prefix)
  writes.clearRange(begin, end)
}
