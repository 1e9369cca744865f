/**
 * Deletes the rows of large cleared ranges in short background passes. Deleting a million rows in one commit would
 * block the event loop and all other writers for seconds. Such a commit therefore stores only a _range tombstone_,
 * which hides the rows (see `kvTable.ts`), and this module frees their space later.
 *
 * Owner: `store.ts`, one instance per store. Every process that has the database open runs a deleter, so the work
 * continues after a crash. A deleter backs off while another process holds the write lock.
 *
 * 1. The number of rows adapts so that a pass takes about `PASS_MILLIS`. Each pass is followed by a delay of at least
 *    the same length.
 * 2. A failed pass changes nothing. It is retried for as long as the store is open.
 */
import { clamp } from "effect/Number"
import { tryOr } from "../../base/diagnostics/safeInspection.ts"
import type { SqliteFile } from "./database.ts"

/** Target duration of a pass, excluding the sync of its commit. It is too short to cause noticeable latency. */
const PASS_MILLIS = 8

const INITIAL_PASS_ROWS = 64
const MAX_PASS_ROWS = 10_000

/**
 * Minimum delay before a pass after a failure, or after finding tombstones that this process did not just write.
 * Another process is probably deleting the rows already.
 */
const BACKOFF_MILLIS = 1_000

export class RangeDeleter {
  readonly #file: SqliteFile
  readonly #onPass: () => void
  #timer: NodeJS.Timeout | undefined
  #passRows = INITIAL_PASS_ROWS
  #isStopped = false

  /** `onPass` is called after each committed pass. */
  constructor(file: SqliteFile, onPass: () => void) {
    this.#file = file
    this.#onPass = onPass
  }

  /**
   * Schedules a pass if tombstones exist. The pass starts immediately after a local clear, and after a backoff
   * otherwise.
   */
  scheduleIfNeeded({ isLocalClear }: { readonly isLocalClear: boolean }): void {
    if (this.#isStopped || this.#timer !== undefined || !this.#file.hasTombstones) return
    this.#schedulePass(isLocalClear ? 0 : BACKOFF_MILLIS * (1 + Math.random()))
  }

  stop(): void {
    this.#isStopped = true
    clearTimeout(this.#timer)
    this.#timer = undefined
  }

  #schedulePass(millis: number): void {
    this.#timer = setTimeout(() => {
      this.#timer = undefined
      const delayMillis = this.#runPass()
      if (this.#file.hasTombstones) this.#schedulePass(delayMillis)
    }, millis)
    // If the process exits, deletion resumes when the database is next opened.
    this.#timer.unref()
  }

  /** Runs one pass and returns the delay before the next, in milliseconds. */
  #runPass(): number {
    const start = performance.now()
    try {
      this.#file.checkIdentity(0)
      this.#file.execute("BEGIN IMMEDIATE")
      const version = this.#file.version()
      this.#file.deleteDeadRows(this.#passRows)
      this.#file.setVersion(version)
      const elapsedMillis = performance.now() - start
      const growth = clamp(PASS_MILLIS / elapsedMillis, { minimum: 0.25, maximum: 2 })
      this.#passRows = clamp(Math.floor(this.#passRows * growth), { minimum: 1, maximum: MAX_PASS_ROWS })
      this.#file.execute("COMMIT")
      this.#onPass()
      return performance.now() - start
    } catch {
      // If the rollback fails too, the store's next commit reports the error.
      tryOr(() => {
        if (this.#file.inTransaction) this.#file.execute("ROLLBACK")
      }, undefined)
      return BACKOFF_MILLIS * (1 + Math.random())
    }
  }
}
