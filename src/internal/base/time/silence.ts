/**
 * Measures for how long a process has seen no heartbeat from a peer, without comparing their clocks. The observer
 * checks at intervals. A longer gap means that the observer was frozen, perhaps together with the peer, so it counts
 * for little more than one interval. A `Silence` is immutable, because a check runs in a transaction that can be
 * repeated.
 */

/** Maximum number of intervals for which one check counts. The excess allows for the transaction's duration. */
export const MAX_COUNTED_INTERVALS = 1.5

export interface Silence {
  /** A stored value that changes with each heartbeat. */
  readonly fingerprint: string | number
  /** The monotonic time of the last check. */
  readonly checkedMillis: number
  /** The counted time without a change. */
  readonly countedMillis: number
}

/** Returns the silence after a check that has read `fingerprint` at the monotonic time `nowMillis`. */
export const observeSilence = (
  before: Silence | undefined,
  fingerprint: string | number,
  nowMillis: number,
  intervalMillis: number
): Silence => ({
  fingerprint,
  checkedMillis: nowMillis,
  countedMillis: before?.fingerprint === fingerprint
    ? before.countedMillis + Math.min(nowMillis - before.checkedMillis, MAX_COUNTED_INTERVALS * intervalMillis)
    : 0
})
