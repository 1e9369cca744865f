/**
 * Lets a simulation test a restore from a backup, or a failover that loses the latest commits. It keeps copies of the
 * simulated store's contents, and a _rewind_ puts one of them back. Commit versions keep growing across a rewind, as
 * `Timeline` in `Backend.ts` requires of every store.
 *
 * Owner: the simulation.
 */
import type { CompactValue } from "../../../base/encoding/bytes.ts"
import { AFTER_ALL_KEYS } from "../../embedded/changeSet.ts"
import { SortedMap } from "../../shared/sortedMap.ts"
import { makeStore } from "../memory.ts"
import type { SeededRandom } from "./random.ts"

/** Maximum age of a copy to which a fault returns the store. */
const MAX_REWIND_MILLIS = 60_000

const MAX_COPIES = 256

/** Half of the faults lose at most this many of the latest copies, as a failover loses only the last commits. */
const RECENT_COPIES = 4

export class StoreHistory {
  readonly #rows = new SortedMap<CompactValue>()
  readonly store = makeStore(this.#rows)
  rewindCount = 0
  #copies: Array<{ readonly millis: number; readonly restore: () => void }> = []
  #copiedVersion = -1

  /** Copies the store, and returns a function that restores the copy. */
  backup(): () => void {
    const copy = this.#rows.range("", AFTER_ALL_KEYS)
    return () => {
      this.#rows.clear()
      for (const [key, value] of copy) this.#rows.set(key, value)
      this.rewindCount++
      this.store.onReplaced()
    }
  }

  /** Keeps a copy for `rewind` if the store has changed. */
  record(nowMillis: number): void {
    if (this.store.version !== this.#copiedVersion) this.#copies.push({ millis: nowMillis, restore: this.backup() })
    this.#copiedVersion = this.store.version
    while (this.#copies.length > MAX_COPIES) this.#copies.shift()
    // A copy shows the store until the next one is made, so the time of the next one decides when it is too old.
    const cutoffMillis = nowMillis - MAX_REWIND_MILLIS
    while (this.#copies.length > 1 && this.#copies[1]!.millis < cutoffMillis) this.#copies.shift()
  }

  /** Restores one of the recorded copies, and returns the time at which it was made. */
  rewind(random: SeededRandom): number {
    const last = this.#copies.length - 1
    const first = random.chance(0.5) ? Math.max(0, last - RECENT_COPIES) : 0
    const chosen = random.between(first, last)
    this.#copies.length = chosen + 1
    const { millis, restore } = this.#copies[chosen]!
    restore()
    return millis
  }
}
