/**
 * Decides when this process tries to take SQLite's write lock. SQLite neither queues the processes that wait for the
 * lock nor notifies them, and its own busy handler blocks the thread.
 *
 * With retries alone, a process could starve: a busy process releases the lock and takes it again before the waiter's
 * timer fires, every time. The processes therefore signal each other through the _version file_, a small file beside
 * the database (`versionFile.ts`).
 *
 * Owner: `store.ts`, one instance per store. It uses system timers, because other processes run in real time regardless
 * of this process's `Clock`.
 *
 * 1. A waiting process tries again whenever the version file is written, which another process does when it has
 *    released the lock. A timer with backoff covers the holders that do not write the file.
 * 2. A process that has waited for `REQUEST_AFTER_MILLIS` writes a _lock request_, a random number, to the version file. Other
 *    processes then leave the lock to it. The process that next takes the lock removes the request.
 * 3. A process respects one request for at most `REQUEST_MILLIS`, so a requester that has died or is frozen delays the others
 *    once. Requests affect only fairness: SQLite's lock provides the mutual exclusion.
 * 4. A wait ends after `LOCK_TIMEOUT_MILLIS`, or sooner if the store is closing.
 */
import { CLOSE_TIMEOUT_MILLIS } from "../shared/closing.ts"
import { NO_LOCK_REQUEST, type VersionFile } from "./versionFile.ts"

/** Maximum wait for the write lock. It is longer than any flush or forced checkpoint by another process. */
const LOCK_TIMEOUT_MILLIS = 10_000

const RETRY_INITIAL_MILLIS = 1
const RETRY_MAX_MILLIS = 16

/** Wait after which a process requests the lock. It is several times the duration of a large flush. */
export const REQUEST_AFTER_MILLIS = 20

/** Time for which a request is respected. It allows for a requester whose event loop is busy. */
export const REQUEST_MILLIS = 100

/** A request is stored in four bytes. */
const MAX_REQUEST = 0xfffffffe

export class LockQueue {
  readonly #file: Pick<VersionFile, "readLockRequest" | "writeLockRequest">
  readonly #retry: () => void
  #waitingSinceMillis: number | undefined
  /** The time at which the current wait ends because the store is closing. */
  #closeAtMillis = Infinity
  #retryMillis = RETRY_INITIAL_MILLIS
  #timer: NodeJS.Timeout | undefined
  /** The request that this process last read or wrote, and when it first did. */
  #request = NO_LOCK_REQUEST
  #requestMillis = 0
  #isOwnRequest = false

  /** `retry` tries to take the lock again. */
  constructor(file: Pick<VersionFile, "readLockRequest" | "writeLockRequest">, retry: () => void) {
    this.#file = file
    this.#retry = retry
  }

  get isWaiting(): boolean {
    return this.#waitingSinceMillis !== undefined
  }

  /** Returns whether this process may try to take the lock now, because no other process has a valid request. */
  mayAcquire(): boolean {
    const request = this.#file.readLockRequest()
    if (request !== this.#request) this.#recordRequest(request, { isOwn: false })
    return this.#isOwnRequest || !this.#isRequested
  }

  /** Schedules another try after a failed one. Returns false if the wait has timed out. */
  wait(): boolean {
    this.#waitingSinceMillis ??= performance.now()
    const waitedMillis = performance.now() - this.#waitingSinceMillis
    if (waitedMillis > LOCK_TIMEOUT_MILLIS || performance.now() > this.#closeAtMillis) return false
    if (waitedMillis >= REQUEST_AFTER_MILLIS && !this.#isRequested) this.request()
    this.#timer ??= setTimeout(() => {
      this.#timer = undefined
      this.#retryMillis = Math.min(2 * this.#retryMillis, RETRY_MAX_MILLIS)
      this.#retry()
    }, this.#isOwnRequest ? RETRY_INITIAL_MILLIS : this.#retryMillis)
    return true
  }

  /** Shortens the wait of the flush that is scheduled. */
  limitWaitForClose(): void {
    this.#closeAtMillis = Math.min(this.#closeAtMillis, performance.now() + CLOSE_TIMEOUT_MILLIS)
  }

  /** Asks the other processes to leave the lock to this process. */
  request(): void {
    this.#recordRequest(1 + Math.floor(Math.random() * MAX_REQUEST), { isOwn: true })
    this.#file.writeLockRequest(this.#request)
  }

  /** Removes this process's request or an expired one, which also wakes the processes that wait. */
  removeRequest(): void {
    const isExpired = this.#request !== NO_LOCK_REQUEST && !this.#isRequested
    if (!this.#isOwnRequest && !isExpired) return
    this.#file.writeLockRequest(NO_LOCK_REQUEST)
    this.#recordRequest(NO_LOCK_REQUEST, { isOwn: false })
  }

  /** Ends the wait, because this process has taken the lock or no longer needs it. */
  leave(): void {
    this.removeRequest()
    clearTimeout(this.#timer)
    this.#timer = undefined
    this.#waitingSinceMillis = undefined
    this.#retryMillis = RETRY_INITIAL_MILLIS
    this.#closeAtMillis = Infinity
  }

  get #isRequested(): boolean {
    return this.#request !== NO_LOCK_REQUEST && performance.now() - this.#requestMillis < REQUEST_MILLIS
  }

  #recordRequest(request: number, { isOwn }: { readonly isOwn: boolean }): void {
    this.#request = request
    this.#requestMillis = performance.now()
    this.#isOwnRequest = isOwn
  }
}
