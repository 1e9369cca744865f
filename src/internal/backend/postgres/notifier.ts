/**
 * How other processes are told that a lane has changed: after the commit, by a message of its own.
 *
 * Owner: the layer's commits.
 *
 * 1. The first commit is told of at once; while more follow, they are told of together, those of all lanes in one message.
 * 2. None is left untold when the layer closes.
 */
import { channelOf, payloadOf } from "./listener.ts"
import type { Pool } from "./pool.ts"

/** A lane that commits again and again is told of so often: whoever waits hears of it soon, and each costs a transaction. */
const TELL_MILLIS = 3

type Notice = readonly [channel: string, payload: string]

/** Sends notifications in one message. They are made of numbers and our own words: nothing is escaped. */
export const notify = async (pool: Pool, notices: ReadonlyArray<Notice>): Promise<void> => {
  const { connection, first } = await pool.take()
  try {
    await connection.texts(first + notices.map(([channel, payload]) => `NOTIFY ${channel}, '${payload}'`).join("; "))
  } finally {
    pool.give(connection, false)
  }
}

export class Telling {
  readonly #pool: Pool
  /** The lanes that others are to be told of, by their locks, and whose commits they are. */
  readonly #toTell = new Map<bigint, bigint>()
  #telling: Promise<void> | undefined

  constructor(pool: Pool) {
    this.#pool = pool
  }

  tell(lock: bigint, origin: bigint): void {
    // an origin that is not the layer's any more must not be hidden by one that is: the layer itself has to look
    if (!this.#toTell.has(lock)) this.#toTell.set(lock, origin)
    this.#telling ??= this.#tellAll()
  }

  /** Resolves when all is told of (2). */
  async finish(): Promise<void> {
    await this.#telling
  }

  async #tellAll(): Promise<void> {
    while (this.#toTell.size > 0) {
      const notices = Array.from(this.#toTell, ([lock, origin]): Notice => [channelOf(lock), payloadOf(lock, origin)])
      this.#toTell.clear()
      // whoever waits has a timer behind
      await notify(this.#pool, notices).catch(() => {})
      await new Promise((resolve) => setTimeout(resolve, TELL_MILLIS))
    }
    this.#telling = undefined
  }
}
