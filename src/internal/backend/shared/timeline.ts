/**
 * Tells the library that the store may have lost commits, as after a restore or a failover, so that it drops what it
 * has cached. An _epoch_ is a period in which the driver has detected no such loss, and the _timeline_ counts the
 * epochs (see `Timeline` in `Backend.ts`).
 *
 * Owner: the driver, which alone calls `advance`.
 *
 * 1. The epoch only grows. Listeners run synchronously in `advance`, after the epoch has changed.
 */
import type { Timeline } from "../../../Backend.ts"
import type { BackendError } from "../../../BackendError.ts"
import { backendError } from "./errors.ts"

/** Creates the error for a commit that was acknowledged after its epoch had ended. */
export const lateCommitError = (): BackendError =>
  backendError(
    "CommitUnknown",
    "the store was restored or replaced during the commit, which may have been lost. Check before you retry it"
  )

export class StoreTimeline implements Timeline {
  #epoch = 0
  readonly #listeners = new Set<() => void>()

  get epoch(): number {
    return this.#epoch
  }

  listen(listener: () => void): () => void {
    // The wrapper keeps two registrations of one function apart.
    const entry = () => listener()
    this.#listeners.add(entry)
    return () => {
      this.#listeners.delete(entry)
    }
  }

  /** Starts a new epoch. The driver calls it before it delivers any data of the changed store. */
  advance(): void {
    this.#epoch++
    for (const listener of Array.from(this.#listeners)) listener()
  }
}
