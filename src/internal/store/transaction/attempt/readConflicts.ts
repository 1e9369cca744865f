/**
 * Collects the keys and ranges that an attempt has read. The store rejects the commit if another transaction has
 * written one of them since the attempt's snapshot. Each counts once towards the size limit of a transaction.
 */
import type { KeyRange, KeyValue } from "../../../../Backend.ts"
import * as Bytes from "../../../base/encoding/bytes.ts"
import { keyAfter, SingleKeyRange } from "../../../base/encoding/singleKey.ts"
import type { RangeRead } from "../cache/reads.ts"
import { addSize, keyRangeSize, keySize, type SizedAttempt } from "./sizeLimits.ts"

export class ReadConflicts {
  readonly #tx: SizedAttempt
  readonly #keys = new Map<string, Uint8Array>()
  #ranges: Map<string, KeyRange> | undefined

  constructor(tx: SizedAttempt) {
    this.#tx = tx
  }

  addKey(keyString: string, key: Uint8Array): void {
    if (this.#keys.has(keyString)) return
    this.#keys.set(keyString, key)
    addSize(this.#tx, keyRangeSize(this.#tx, key))
  }

  addRange(range: KeyRange): void {
    if (range instanceof SingleKeyRange) return this.addKey(range.latin1, range.begin)
    const begin = Bytes.toLatin1(range.begin)
    const end = Bytes.toLatin1(range.end)
    if (end === `${begin}\0`) return this.addKey(begin, range.begin)
    const rangeId = `${begin.length} ${begin}${end}`
    this.#ranges ??= new Map()
    if (this.#ranges.has(rangeId)) return
    this.#ranges.set(rangeId, range)
    addSize(this.#tx, keySize(this.#tx, range.begin) + keySize(this.#tx, range.end))
  }

  /** Adds the part of a range that a read has covered. A read that has reached its limit ends at its last row. */
  addRead({ begin, end, limit, reverse }: RangeRead, rows: ReadonlyArray<KeyValue>): void {
    if (rows.length < limit) return this.addRange({ begin, end })
    const last = rows[rows.length - 1]!.key
    this.addRange(reverse ? { begin: last, end } : { begin, end: keyAfter(last) })
  }

  keepOnly(key: Uint8Array): void {
    this.#ranges = undefined
    this.#keys.clear()
    this.#keys.set(Bytes.toLatin1(key), key)
  }

  toRanges(): Array<KeyRange> {
    const ranges = this.#ranges === undefined ? [] : [...this.#ranges.values()]
    this.#keys.forEach((key, keyString) => ranges.push(new SingleKeyRange(key, keyString)))
    return ranges
  }
}
