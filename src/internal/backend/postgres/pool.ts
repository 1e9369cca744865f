/**
 * A connection pool. Connections are opened on demand, and each has one user at a time.
 *
 * Owner: the backend layer.
 *
 * 1. Every acquired connection is released exactly once. A lost connection is never reused.
 * 2. Waiters are served in FIFO order. If opening a connection fails, the first waiter is rejected. If the pool then
 *    has no connections, no release can serve the remaining waiters, so it tries to open another connection.
 * 3. A transaction left open by the previous user is rolled back before the next user's first statement, or after a
 *    short delay if the connection stays idle. An open snapshot blocks vacuum on all tables.
 */
import type { Connection } from "./connection.ts"
import { closedError } from "./errors.ts"

const ROLLBACK = "ROLLBACK"

/**
 * Delay in milliseconds before an idle connection's open transaction is rolled back. Under load the connection is
 * reused sooner, which saves a round trip.
 */
const ROLLBACK_DELAY_MILLIS = 5

/** An acquired connection. */
export interface Checkout {
  readonly connection: Connection
  /** SQL that the caller must prepend to its first query. Empty if no transaction is open. */
  readonly preamble: string
}

interface IdleConnection {
  readonly connection: Connection
  /** Rolls back the transaction that the previous user left open. `undefined` if there is none. */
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

  /** Returns an idle connection, if there is one. */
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

  /** Returns a connection to the pool. `inTransaction` must be true if a transaction may still be open on it. */
  release(connection: Connection, inTransaction: boolean): void {
    if (connection.isLost) return
    if (this.#closed) return this.#discard(connection)
    const waiter = this.#waiters.shift()
    if (waiter !== undefined) return waiter.resolve({ connection, preamble: inTransaction ? `${ROLLBACK}; ` : "" })
    const rollBack = () => {
      this.#removeIdle(connection)
      connection.query(ROLLBACK).then(() => this.release(connection, false), () => this.#discard(connection))
    }
    this.#idle.push({
      connection,
      rollbackTimer: inTransaction ? setTimeout(rollBack, ROLLBACK_DELAY_MILLIS) : undefined
    })
  }

  /** Closes all connections. Connections in use are closed when they are released or lost. */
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

  /** Destroys the connections in use. Their queries fail with `error`. */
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
