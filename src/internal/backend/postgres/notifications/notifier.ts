/**
 * Decides which commits notify other processes. A notification is normally sent by the commit's own query.
 *
 * In PostgreSQL, a transaction that notifies holds a global lock while it commits, and wakes all listeners. A process
 * that commits rapidly while nobody seems to wait for it therefore sends one notification for several commits.
 *
 * Owner: the backend layer's `GroupCommitter`. There is one notifier for each commit queue.
 *
 * 1. A commit notifies if another process is likely to wait for it, or has announced subscribers (`listener.ts`). Only a
 *    backend layer that makes a series of commits with no such hint, and with no external commit between them, skips
 *    notifications. It then sends one per interval.
 * 2. A skipped notification is covered by the next one, because a listener that sees a gap in the versions polls the
 *    conflict log. If no commit follows, a timer or `flush` sends a notification that asks listeners to poll.
 * 3. If the process is killed before that, the periodic check of the watches finds the commit (`watches.ts`).
 */

/** Number of consecutive commits after which notifications are skipped. */
const MIN_SERIES_LENGTH = 4

/** Interval between notifications during a series, in milliseconds. A skipped one waits at most two intervals. */
const NOTIFY_INTERVAL_MILLIS = 10

export class CommitNotifier {
  readonly #requestPoll: () => Promise<void>
  #seriesLength = 0
  #lastVersion = 0n
  #notifiedAtMillis = -Infinity
  /** Set while a skipped notification is not yet covered. */
  #timer: NodeJS.Timeout | undefined
  #sending: Promise<unknown> = Promise.resolve()

  constructor(requestPoll: () => Promise<void>) {
    this.#requestPoll = requestPoll
  }

  /** Whether every skipped notification is covered. */
  get isIdle(): boolean {
    return this.#timer === undefined
  }

  /** Returns whether the next commit must notify. */
  shouldNotify(isAwaited: boolean): boolean {
    if (isAwaited) this.#seriesLength = 0
    return this.#seriesLength < MIN_SERIES_LENGTH ||
      performance.now() - this.#notifiedAtMillis >= NOTIFY_INTERVAL_MILLIS
  }

  /** Records an applied commit. `previousVersion` is the version that the partition had before it. */
  recordCommit(previousVersion: bigint, version: bigint, hasNotified: boolean): void {
    this.#seriesLength = previousVersion === this.#lastVersion ? this.#seriesLength + 1 : 0
    this.#lastVersion = version
    if (hasNotified) {
      this.#notifiedAtMillis = performance.now()
      this.#cancelTimer()
    } else this.#timer ??= setTimeout(() => this.requestPoll(), 2 * NOTIFY_INTERVAL_MILLIS)
  }

  /** Asks all listeners, including this backend layer's, to poll. A failure only delays watches. */
  requestPoll(): void {
    this.#cancelTimer()
    this.#sending = this.#requestPoll().catch(() => {})
  }

  /** Resolves when no notification is outstanding. */
  async flush(): Promise<void> {
    if (this.#timer !== undefined) this.requestPoll()
    await this.#sending
  }

  #cancelTimer(): void {
    clearTimeout(this.#timer)
    this.#timer = undefined
  }
}
