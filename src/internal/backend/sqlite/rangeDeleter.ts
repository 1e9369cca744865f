/**
 * Deletes the rows of ranges that were cleared (see `kvTable.ts`), a few at a time, while the process does other things.
 *
 * Owner: `store.ts`, one a store. Every process that has the file open does this, so what a dead one left goes on; who finds
 * another one at work waits.
 *
 * 1. A pass computes for about `PASS_MILLIS`, whatever the rows are like, and is followed by a pause of at least as long.
 * 2. A pass that fails changed nothing. It is tried again later, for as long as the store is open.
 */
import type { SqliteFile } from "./database.ts"

/** Well below what anybody notices; the commit's sync comes on top. */
const PASS_MILLIS = 8

const INITIAL_PASS_ROWS = 64
const MAX_PASS_ROWS = 10_000

/** So long a process leaves the work to the one that cleared, or that does it already. */
const BACKOFF_MILLIS = 1_000

export class RangeDeleter {
  readonly #file: SqliteFile
  readonly #onPass: () => void
  #timer: NodeJS.Timeout | undefined
  #passRows = INITIAL_PASS_ROWS
  #isStopped = false

  /** `passed` is called after each pass that committed. */
  constructor(file: SqliteFile, onPass: () => void) {
    this.#file = file
    this.#onPass = onPass
  }

  /** There may be something to do: this process cleared a range itself, or another one did. */
  scheduleIfNeeded(isLocalClear: boolean): void {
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
      const pauseMillis = this.#runPass()
      if (this.#file.hasTombstones) this.#schedulePass(pauseMillis)
    }, millis)
    // what is left is swept when the file is opened again
    this.#timer.unref()
  }

  /** One pass; gives the pause after it. */
  #runPass(): number {
    const start = performance.now()
    try {
      this.#file.checkIdentity(0)
      this.#file.execute("BEGIN IMMEDIATE")
      const version = this.#file.version()
      this.#file.deleteDeadRows(this.#passRows)
      this.#file.setVersion(version)
      const elapsedMillis = performance.now() - start
      const targetRows = this.#passRows * Math.min(2, Math.max(0.25, PASS_MILLIS / elapsedMillis))
      this.#passRows = Math.min(MAX_PASS_ROWS, Math.max(1, Math.floor(targetRows)))
      this.#file.execute("COMMIT")
      this.#onPass()
      return performance.now() - start
    } catch {
      try {
        if (this.#file.inTransaction) this.#file.execute("ROLLBACK")
      } catch {
        // the store's next commit meets the error, and says so
      }
      return BACKOFF_MILLIS * (1 + Math.random())
    }
  }
}
