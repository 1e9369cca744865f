/**
 * Learns the callers' _patience_: how long they really wait. In an overload, calls wait for admission, which rejects
 * those that have used too much of their timeout. But an HTTP client that aborts, or `Effect.timeout`, interrupts a
 * call sooner. The oldest waiting call is then always about to be interrupted, and admitting it would answer nobody.
 * For example, if calls have a timeout of 5 s but their clients abort after 1 s, admission treats their timeout as 1 s.
 *
 * 1. If most calls that are admitted after a wait are interrupted, their age stands in for the timeout during admission.
 * 2. One interruption of many calls teaches nothing, and what was learned is forgotten when calls are no longer rejected.
 */
import * as Effect from "effect/Effect"
import * as Exit from "effect/Exit"

/** A call with a longer timeout is probably bulk work, such as a data import, whose caller does wait that long. */
const BULK_TIMEOUT_MILLIS = 30_000

/** The patience is learned once interrupted calls outnumber completed ones by this count, after at least this time. */
const MIN_EXCESS = 16
const MIN_EVIDENCE_MILLIS = 500

/** How long evidence is kept, and how long a learned patience lasts after the latest rejection. */
const MEMORY_MILLIS = 5_000

/** Clients that abort at once must not shorten the wait of all other callers to nothing. */
const MIN_PATIENCE_MILLIS = 500

export class Patience {
  readonly #now: () => number
  /** The patience: the mean age at which calls were interrupted, or `Infinity` if nothing is learned. */
  #millis = Infinity
  /** The time at which the patience was learned, or a call was last rejected. */
  #lastNeededAtMillis = -Infinity
  /** The interrupted calls since `sinceMillis`. `excess` is their `count` minus the calls that have completed. */
  #evidence: { readonly sinceMillis: number; excess: number; count: number; totalAgeMillis: number } | undefined

  /** `now` returns monotonic time in milliseconds. */
  constructor(now: () => number) {
    this.#now = now
  }

  /** Returns the time for which the caller of a call with this timeout is expected to stay. */
  expectedMillis(timeoutMillis: number): number {
    // Bulk work must not fail because other callers leave.
    if (timeoutMillis > BULK_TIMEOUT_MILLIS) return timeoutMillis
    if (this.#millis < Infinity && this.#now() - this.#lastNeededAtMillis > MEMORY_MILLIS) this.#millis = Infinity
    return Math.min(timeoutMillis, this.#millis)
  }

  onRejected(): void {
    this.#lastNeededAtMillis = this.#now()
  }

  /** Runs an admitted call that has waited since `startMillis`, and records whether its caller stays. */
  observe<A, E>(call: Effect.Effect<A, E>, startMillis: number): Effect.Effect<A, E> {
    return Effect.onExit(call, (exit) => {
      if (Exit.hasInterrupts(exit)) this.#onInterrupted(startMillis)
      else this.#onCompleted()
      return Effect.void
    })
  }

  #onCompleted(): void {
    if (this.#evidence === undefined) return
    this.#evidence.excess--
    if (this.#evidence.excess === 0) this.#evidence = undefined
  }

  #onInterrupted(startMillis: number): void {
    const nowMillis = this.#now()
    if (this.#evidence === undefined || nowMillis - this.#evidence.sinceMillis > MEMORY_MILLIS) {
      this.#evidence = { sinceMillis: nowMillis, excess: 0, count: 0, totalAgeMillis: 0 }
    }
    const evidence = this.#evidence
    evidence.excess++
    evidence.count++
    evidence.totalAgeMillis += nowMillis - startMillis
    if (evidence.excess < MIN_EXCESS || nowMillis - evidence.sinceMillis < MIN_EVIDENCE_MILLIS) return
    this.#millis = Math.max(MIN_PATIENCE_MILLIS, evidence.totalAgeMillis / evidence.count)
    this.#lastNeededAtMillis = nowMillis
    this.#evidence = undefined
  }
}
