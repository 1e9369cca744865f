/**
 * Connections that are used by one at a time, and opened when they are needed.
 *
 * Owner: the layer.
 *
 * 1. Whoever takes a connection gives it back once. A lost one is not given again.
 * 2. Who waits is served in order. With nobody left to give back a connection, the first to wait tries to open one, and
 *    meets the error if that fails.
 * 3. What the last user left open is ended in front of the next one's first statement, or soon when nobody comes: a snapshot
 *    that stays open keeps vacuum from all tables.
 */
import type { Connection } from "./connection.ts"
import { closedError } from "./errors.ts"

const ROLLBACK = "ROLLBACK"

/** Whoever works comes again within it, and saves a message. */
const ROLLBACK_DELAY_MILLIS = 5

/** A connection, and what comes first on it. */
export interface Checkout {
  readonly connection: Connection
  /** A statement that must come before those of the new user, or nothing. */
  readonly preamble: string
}

interface IdleConnection {
  readonly connection: Connection
  /** Ends what the last user left open; absent where nothing is. */
  readonly rollbackTimer: NodeJS.Timeout | undefined
}

interface Waiter {
  readonly resolve: (checkout: Checkout) => void
  readonly reject: (error: unknown) => void
}

export class Pool {
  readonly #maxSize: number
  readonly #open: () => Promise<Connection>
  readonly #idle: Array<IdleConnection> = []
  readonly #all = new Set<Connection>()
  readonly #waiters: Array<Waiter> = []
  #count = 0
  #closed = false
  #onEmpty: (() => void) | undefined

  constructor(maxSize: number, open: () => Promise<Connection>) {
    this.#maxSize = maxSize
    this.#open = open
  }

  /** A connection that is free at this moment, if one is. */
  #tryAcquire(): Checkout | undefined {
    for (let idle = this.#idle.pop(); idle !== undefined; idle = this.#idle.pop()) {
      const { connection, rollbackTimer } = idle
      clearTimeout(rollbackTimer)
      if (!connection.isLost) return { connection, preamble: rollbackTimer === undefined ? "" : `${ROLLBACK}; ` }
    }
    return undefined
  }

  acquire(): Promise<Checkout> {
    if (this.#closed) return Promise.reject(closedError())
    const free = this.#tryAcquire()
    if (free !== undefined) return Promise.resolve(free)
    return new Promise((resolve, reject) => {
      this.#waiters.push({ resolve, reject })
      this.#grow()
    })
  }

  /** Gives a connection back; `isOpen` when a transaction may be open on it. */
  release(connection: Connection, inTransaction: boolean): void {
    if (connection.isLost) return
    if (this.#closed) return this.#discard(connection)
    const waiter = this.#waiters.shift()
    if (waiter !== undefined) return waiter.resolve({ connection, preamble: inTransaction ? `${ROLLBACK}; ` : "" })
    const rollBack = () => {
      this.#removeIdle(connection)
      connection.query(ROLLBACK).then(() => this.release(connection, false), () => this.#discard(connection))
    }
    this.#idle.push({ connection, rollbackTimer: inTransaction ? setTimeout(rollBack, ROLLBACK_DELAY_MILLIS) : undefined })
  }

  /** Ends all connections, once those in use are given back or lost. */
  close(): Promise<void> {
    this.#closed = true
    for (const { reject } of this.#waiters.splice(0)) reject(closedError())
    for (const { connection, rollbackTimer } of this.#idle.splice(0)) {
      clearTimeout(rollbackTimer)
      this.#discard(connection)
    }
    return new Promise((resolve) => {
      this.#onEmpty = resolve
      if (this.#count === 0) resolve()
    })
  }

  /** Ends what is in use: whoever has it meets the error. */
  abort(error: Error): void {
    for (const connection of Array.from(this.#all)) {
      if (!this.#idle.some((idle) => idle.connection === connection)) connection.destroy(error)
    }
  }

  #grow(): void {
    if (this.#count >= this.#maxSize) return
    this.#count++
    this.#open().then(
      (connection) => {
        this.#all.add(connection)
        connection.onLost(() => this.#remove(connection))
        this.release(connection, false)
      },
      (error) => {
        this.#count--
        this.#waiters.shift()?.reject(error)
        if (this.#closed && this.#count === 0) this.#onEmpty?.()
        else if (this.#waiters.length > 0 && this.#count === 0) this.#grow()
      }
    )
  }

  #discard(connection: Connection): void {
    connection.end().then(() => this.#remove(connection))
  }

  /** It is idle no more. */
  #removeIdle(connection: Connection): void {
    const index = this.#idle.findIndex((idle) => idle.connection === connection)
    if (index >= 0) clearTimeout(this.#idle.splice(index, 1)[0]!.rollbackTimer)
  }

  #remove(connection: Connection): void {
    if (!this.#all.delete(connection)) return
    this.#count--
    this.#removeIdle(connection)
    if (this.#closed) {
      if (this.#count === 0) this.#onEmpty?.()
    } else if (this.#waiters.length > 0) this.#grow()
  }
}
