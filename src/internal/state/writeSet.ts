/** The writes of one state: collected, and given to the transaction when all of them are known. */
import { KEY_LIMIT_BYTES, KEY_PREFIX_ALLOWANCE_BYTES, type KeyValue } from "../../Backend.ts"
import * as Tuple from "../../Tuple.ts"
import * as Bytes from "../encoding/bytes.ts"
import { type Path, CodecError } from "../encoding/codecError.ts"
import type { Attempt } from "../transaction/attempt.ts"

type Write =
  | { readonly op: "set"; readonly key: Uint8Array; readonly value: Uint8Array }
  | { readonly op: "clear"; readonly key: Uint8Array }
  | { readonly op: "clearRange"; readonly begin: Uint8Array; readonly end: Uint8Array }

/** The writes of one state, in their order. */
export class StateWriteSet {
  readonly #writes: Array<Write> = []
  readonly #keyLimit: number

  /** Keys count from the tenant's prefix. */
  constructor(tenantPrefix: Uint8Array) {
    this.#keyLimit = KEY_LIMIT_BYTES - KEY_PREFIX_ALLOWANCE_BYTES + tenantPrefix.length
  }

  set(key: Uint8Array, value: Uint8Array, path: Path): void {
    if (key.length > this.#keyLimit) {
      throw new CodecError(
        path,
        `its key has ${key.length} bytes, and at most ${this.#keyLimit} fit: shorten the names and ids above it, or ` +
          "keep it whole with StateCodec.term"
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

  /** Replaces what lies there; what is the same is not written. Whether the difference fits: if not, nothing is written. */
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

/** All keys below a prefix. */
export const clearSubtree = (writes: StateWriteSet, prefix: Uint8Array): void => {
  const { begin, end } = Tuple.range([], prefix)
  writes.clearRange(begin, end)
}
