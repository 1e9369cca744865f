/**
 * How other processes are told that a lane has changed: after the commit, by a message of its own.
 *
 * Owner: the layer's commits.
 *
 * 1. The first commit is told of at once; while more follow, they are told of together, those of all lanes in one message.
 * 2. None is left untold when the layer closes.
 */
import { channelName, formatPayload } from "./listener.ts"
import type { Pool } from "./pool.ts"

/** A lane that commits again and again is told of so often: whoever waits hears of it soon, and each costs a transaction. */
const NOTIFY_INTERVAL_MILLIS = 3

type Notification = readonly [channel: string, payload: string]

/** Sends notifications in one message. They are made of numbers and our own words: nothing is escaped. */
export const sendNotifications = async (pool: Pool, notifications: ReadonlyArray<Notification>): Promise<void> => {
  const { connection, preamble } = await pool.acquire()
  try {
    await connection.queryColumn(preamble + notifications.map(([channel, payload]) => `NOTIFY ${channel}, '${payload}'`).join("; "))
  } finally {
    pool.release(connection, false)
  }
}

export class CommitNotifier {
  readonly #pool: Pool
  /** The lanes that others are to be told of, by their locks, and whose commits they are. */
  readonly #pending = new Map<bigint, bigint>()
  #sending: Promise<void> | undefined

  constructor(pool: Pool) {
    this.#pool = pool
  }

  notify(lockId: bigint, writerId: bigint): void {
    // an origin that is not the layer's any more must not be hidden by one that is: the layer itself has to look
    if (!this.#pending.has(lockId)) this.#pending.set(lockId, writerId)
    this.#sending ??= this.#sendPending()
  }

  /** Resolves when all is told of (2). */
  async flush(): Promise<void> {
    await this.#sending
  }

  async #sendPending(): Promise<void> {
    while (this.#pending.size > 0) {
      const notifications = Array.from(this.#pending, ([lockId, writerId]): Notification => [channelName(lockId), formatPayload(lockId, writerId)])
      this.#pending.clear()
      // whoever waits has a timer behind
      await sendNotifications(this.#pool, notifications).catch(() => {})
      await new Promise((resolve) => setTimeout(resolve, NOTIFY_INTERVAL_MILLIS))
    }
    this.#sending = undefined
  }
}
