/**
 * How other processes are told that a lane has changed: after the commit, by a message of its own.
 *
 * Owner: the layer's commits.
 *
 * 1. The first commit is told of at once; while more follow, they are told of together, those of all lanes in one message.
 * 2. Where the layer commits alone, on and on, nobody reacts to what he is told: there the pause is longer. The first commit
 *    after another one's ends it.
 * 3. None is left untold when the layer closes.
 */
import { type Lane, lockOf } from "./lanes.ts"
import { channelOf, payloadOf } from "./listening.ts"
import type { Pool } from "./pool.ts"

/** A lane that commits again and again is told of so often: whoever waits hears of it soon, and each costs a transaction. */
const TELL_MILLIS = 3

/** So much longer is the pause of who is alone (2). */
const ALONE_MILLIS = 20

export class Telling {
  readonly #pool: Pool
  readonly #store: string
  /** The lanes that others are to be told of, and whose commits they are. */
  readonly #toTell = new Map<Lane, bigint>()
  readonly #locks = new Map<Lane, bigint>()
  #isUrgent = false
  #telling: Promise<void> | undefined
  #goOn: (() => void) | undefined

  constructor(pool: Pool, store: string) {
    this.#pool = pool
    this.#store = store
  }

  tell(lane: Lane, origin: bigint, isAlone: boolean): void {
    // an origin that is not the layer's any more must not be hidden by one that is: the layer itself has to look
    if (!this.#toTell.has(lane)) this.#toTell.set(lane, origin)
    if (!isAlone) this.#hurry()
    this.#telling ??= this.#tellAll()
  }

  /** Resolves when all is told of (3). */
  async finish(): Promise<void> {
    this.#hurry()
    await this.#telling
  }

  #hurry(): void {
    this.#isUrgent = true
    this.#goOn?.()
  }

  async #tellAll(): Promise<void> {
    while (this.#toTell.size > 0) {
      const lanes = Array.from(this.#toTell)
      this.#toTell.clear()
      this.#isUrgent = false
      // whoever waits has a timer behind
      await this.#notify(lanes).catch(() => {})
      await new Promise((resolve) => setTimeout(resolve, TELL_MILLIS))
      if (this.#toTell.size > 0 && !this.#isUrgent) await this.#pauseAlone()
    }
    this.#telling = undefined
  }

  async #notify(lanes: ReadonlyArray<readonly [Lane, bigint]>): Promise<void> {
    const { connection, first } = await this.#pool.take()
    const calls = lanes.map(([lane, origin]) => {
      const lock = this.#locks.get(lane) ?? lockOf(this.#store, lane)
      this.#locks.set(lane, lock)
      return `NOTIFY ${channelOf(lock)}, '${payloadOf(lock, origin)}'`
    })
    try {
      await connection.texts(first + calls.join("; "))
    } finally {
      this.#pool.give(connection, false)
    }
  }

  #pauseAlone(): Promise<void> {
    return new Promise((resolve) => {
      const timer = setTimeout(resolve, ALONE_MILLIS)
      this.#goOn = () => {
        clearTimeout(timer)
        resolve()
      }
    })
  }
}
