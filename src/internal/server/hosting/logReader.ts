/**
 * A host's position in one notification log, to which senders append the servers that they have given work
 * (`queue/notificationLog.ts`). With a position, the host reads only the new entries, and can delete those that it has
 * read. The host's `ReadyWatcher` owns it.
 */
import type * as Effect from "effect/Effect"
import type { KeyValue } from "../../../Backend.ts"
import * as Tuple from "../../../Tuple.ts"
import * as Ranges from "../../base/encoding/tuple/ranges.ts"
import { type IndexKeys, type LogName, trimLog } from "../../queue/notificationLog.ts"
import type { Attempt } from "../../store/transaction/attempt/attempt.ts"
import { readAfter } from "../../store/transaction/operations/logCursor.ts"

export class LogReader {
  readonly name: LogName
  readonly #log: Uint8Array
  /** The key of the last entry that was read, or the log's prefix. `undefined` before the first read. */
  #cursor: Uint8Array | undefined
  /** The end of this reader's previous trim. */
  #trimmed: { readonly last: Uint8Array; readonly epoch: number } | undefined
  /** Whether the log must be read even if its watch has not fired. */
  isBehind = true

  constructor(indexes: IndexKeys, name: LogName) {
    this.name = name
    this.#log = indexes.log(name)
  }

  get hasPosition(): boolean {
    return this.#cursor !== undefined
  }

  /**
   * Reads up to `limit` new entries, or only the last entry if the reader has no position yet. Returns `undefined` if the
   * position has become invalid.
   */
  read(tx: Attempt, limit: number): Effect.Effect<ReadonlyArray<KeyValue> | undefined> {
    if (this.#cursor !== undefined) return readAfter(tx, this.#log, this.#cursor, limit)
    return tx.getRange(this.#log, Ranges.endOf(this.#log), { limit: 1, reverse: true, snapshot: true })
  }

  /** Moves past the result of `read`. */
  advance(rows: ReadonlyArray<KeyValue>, limit: number): void {
    this.#cursor ??= this.#log
    if (rows.length > 0) this.#cursor = rows.at(-1)!.key
    this.isBehind = rows.length === limit
  }

  /** Deletes the entries up to the one with the key `last`. */
  trim(tx: Attempt, last: Uint8Array): void {
    const trimmed = this.#trimmed
    // In a new epoch the store may have lost commits, so deleted entries may be back. The trim then starts at the
    // beginning.
    const followsPreviousTrim = trimmed?.epoch === tx.epoch && Tuple.compareBytes(trimmed.last, last) <= 0
    trimLog(tx, followsPreviousTrim ? trimmed.last : this.#log, last)
    tx.onCommit.push(() => {
      this.#trimmed = { last, epoch: tx.epoch }
    })
  }
}
