/**
 * A connection pool. Connections are opened on demand, and each has one user at a time.
 *
 * Owner: the backend layer.
 *
 * 1. Every acquired connection is released exactly once. A lost connection is never reused.
 * 2. Waiters are served in FIFO order. If opening a connection fails, the first waiter is rejected. If the pool then
 *    has no connections, no release can serve the remaining waiters, so it tries to open another connection.
 * 3. A transaction left open by the previous user is rolled back by the next user's first query, which saves a round
 *    trip. An open snapshot prevents the removal of dead rows and occupies a pooler's session, so an idle connection
 *    is also rolled back after a delay. The delay is short, except for the connection that will be used next.
 */
import type { Connection, Row, Statement } from "./connection.ts"
import { closedError } from "./errors.ts"

/** Delay in milliseconds before an idle connection's open transaction is rolled back. */
const ROLLBACK_DELAY_MILLIS = 5

/** The connection that will be used next is rolled back after this many milliseconds, or this many commits. */
const NEXT_ROLLBACK_DELAY_MILLIS = 250
const NEXT_ROLLBACK_COMMITS = 32

interface IdleConnection {
  readonly connection: Connection
  rollbackTimer: NodeJS.Timeout | undefined
  /** Number of commits since the connection became idle. */
  commits: number
}

interface Waiter {
  readonly resolve: (connection: Connection) => void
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
  #tryAcquire(): Connection | undefined {
    for (let idle = this.#idle.pop(); idle !== undefined; idle = this.#idle.pop()) {
      const { connection, rollbackTimer } = idle
      clearTimeout(rollbackTimer)
      if (!connection.isLost) return connection
    }
    return undefined
  }

  acquire(): Promise<Connection> {
    if (this.#closed) return Promise.reject(closedError())
    const free = this.#tryAcquire()
    if (free !== undefined) return Promise.resolve(free)
    return new Promise((resolve, reject) => {
      this.#waiters.push({ resolve, reject })
      this.#grow()
    })
  }

  /** Runs `run` with a connection. It must leave no transaction open. */
  async use<A>(run: (connection: Connection) => Promise<A>): Promise<A> {
    const connection = await this.acquire()
    try {
      return await run(connection)
    } finally {
      this.release(connection, false)
    }
  }

  execute(statements: ReadonlyArray<Statement>): Promise<ReadonlyArray<Row>> {
    return this.use((connection) => connection.execute(statements))
  }

  /** Records a commit in the store, whose dead rows an open snapshot retains (invariant 3). */
  recordCommit(): void {
    const next = this.#idle.at(-1)
    if (next !== undefined && ++next.commits === NEXT_ROLLBACK_COMMITS) this.#scheduleRollback(next, 0)
  }

  /** Returns a connection to the pool. `inTransaction` must be true if a transaction may still be open on it. */
  release(connection: Connection, inTransaction: boolean): void {
    if (connection.isLost) return
    if (this.#closed) return this.#discard(connection)
    connection.needsRollback ||= inTransaction
    const waiter = this.#waiters.shift()
    if (waiter !== undefined) return waiter.resolve(connection)
    const idle: IdleConnection = { connection, rollbackTimer: undefined, commits: 0 }
    const previous = this.#idle.at(-1)
    if (previous?.connection.needsRollback === true && !connection.needsRollback) return void this.#idle.unshift(idle)
    if (previous !== undefined) this.#scheduleRollback(previous, ROLLBACK_DELAY_MILLIS)
    this.#idle.push(idle)
    this.#scheduleRollback(idle, NEXT_ROLLBACK_DELAY_MILLIS)
  }

  #scheduleRollback(idle: IdleConnection, millis: number): void {
    const { connection } = idle
    if (!connection.needsRollback) return
    clearTimeout(idle.rollbackTimer)
    idle.rollbackTimer = setTimeout(() => {
      this.#removeIdle(connection)
      connection.execute([]).then(() => this.release(connection, false), () => this.#discard(connection))
    }, millis)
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
