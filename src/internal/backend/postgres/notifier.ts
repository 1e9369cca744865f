/**
 * Notifies other processes that a partition has changed. NOTIFY is sent after the commit, in a separate query.
 *
 * Owner: the backend layer's `GroupCommitter`.
 *
 * 1. The notification for the first commit is sent immediately. Notifications for the commits that follow are coalesced
 *    into one query per interval, for all partitions.
 * 2. All pending notifications are sent before the backend layer closes.
 */
import { channelName, formatPayload } from "./listener.ts"
import type { Pool } from "./pool.ts"

/**
 * Minimum interval between NOTIFY queries, in milliseconds. A shorter interval wakes watchers sooner, but each query
 * costs a transaction.
 */
const NOTIFY_INTERVAL_MILLIS = 3

type Notification = readonly [channel: string, payload: string]

/**
 * Sends notifications in one query. Channels and payloads contain only numbers and fixed words, so they need no
 * escaping.
 */
export const sendNotifications = async (pool: Pool, notifications: ReadonlyArray<Notification>): Promise<void> => {
  const { connection, preamble } = await pool.acquire()
  try {
    await connection.queryColumn(
      preamble + notifications.map(([channel, payload]) => `NOTIFY ${channel}, '${payload}'`).join("; ")
    )
  } finally {
    pool.release(connection, false)
  }
}

export class CommitNotifier {
  readonly #pool: Pool
  /** The writer id to announce for each partition with a pending notification, keyed by lock id. */
  readonly #pending = new Map<bigint, bigint>()
  #sending: Promise<void> | undefined

  constructor(pool: Pool) {
    this.#pool = pool
  }

  notify(lockId: bigint, writerId: bigint): void {
    // A backend layer ignores notifications that carry its current writer id. The id changes after a commit with an
    // unknown result, and this backend layer must then poll the conflict log too. Keeping the earlier id ensures that
    // it does.
    if (!this.#pending.has(lockId)) this.#pending.set(lockId, writerId)
    this.#sending ??= this.#sendPending()
  }

  /** Resolves when all pending notifications have been sent (invariant 2). */
  async flush(): Promise<void> {
    await this.#sending
  }

  async #sendPending(): Promise<void> {
    while (this.#pending.size > 0) {
      const notifications = Array.from(
        this.#pending,
        ([lockId, writerId]): Notification => [channelName(lockId), formatPayload(lockId, writerId)]
      )
      this.#pending.clear()
      // A failed NOTIFY only delays watchers, because they also poll on a timer.
      await sendNotifications(this.#pool, notifications).catch(() => {})
      await new Promise((resolve) => setTimeout(resolve, NOTIFY_INTERVAL_MILLIS))
    }
    this.#sending = undefined
  }
}
