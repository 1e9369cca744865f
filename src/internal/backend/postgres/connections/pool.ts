/**
 * All connections of a backend layer. They are opened on demand, one at a time, and each has one user at a time.
 *
 * Unlike a plain pool, it tells reads from commits. A transaction holds a connection while its body runs, so slow
 * bodies could otherwise take all connections, and even a heartbeat could not commit. The _listener_ is the connection
 * for LISTEN. A _freeze_ is a time in which this process did not run, as on a suspended machine.
 *
 * Owner: the backend layer.
 *
 * 1. The layer has at most `maxConnections` sessions, one of which is set aside for the listener. A connection counts
 *    until the server has closed it or the close has timed out, and one that broke during a commit counts until the
 *    server has finished that commit (`sessions.ts`).
 * 2. Reads and commits share the connections, but each kind leaves some to the other. A commit therefore never waits
 *    for a transaction body, and blocked commits never prevent a read.
 * 3. Every acquired connection is released exactly once. A lost connection is never reused.
 * 4. Waiters of each kind are served in FIFO order, commits first. Every wait has a time limit.
 * 5. If a connection cannot be opened while others are open, the pool continues with those and tries again later. If
 *    none is open, all waiters fail. If the server has reached a connection limit, the pool also gives one back, for
 *    the listener or another process. The listener's connection is closed if it is the only one that the server allows.
 * 6. If a query times out, every connection that has not responded lately is closed with it, so that connections which
 *    fall silent together cost one time limit together.
 * 7. A network can drop a connection without notice while it is unused or the process is frozen. Such a stale
 *    connection must answer a ping before its next use, and a query that was in flight during the freeze gets only the
 *    time limit of a ping.
 */
import { TRANSACTION_LIMIT_MILLIS } from "../../../../Backend.ts"
import type { BackendError } from "../../../../BackendError.ts"
import type { DriverLog } from "../../shared/driverLog.ts"
import { closedError } from "../../shared/errors.ts"
import { ConnectionLost, isTooManyConnections, toBackendError, toServerError } from "../common/errors.ts"
import { type Connection, QUERY_TIMEOUT_SECONDS, type Row, type Statement } from "./connection.ts"
import { IdleConnections } from "./idleConnections.ts"
import { LostSessions } from "./sessions.ts"

/** A read is useless after the transaction time limit. The margin lets the server's own limit end it first. */
const READ_TIMEOUT_SECONDS = TRANSACTION_LIMIT_MILLIS / 1_000 + 3

/** A connection is closed along with one that timed out if its last response is this old. */
const SUSPECT_SECONDS = READ_TIMEOUT_SECONDS / 2

/** A connection is stale after this time without a response, or after a freeze of this length. */
const STALE_SECONDS = 10
const FREEZE_MILLIS = 3_000

/** Short enough that, after a failed ping, a call to an actor can still reconnect within its default timeout. */
const PING_TIMEOUT_SECONDS = 1

const ACQUIRE_TIMEOUT_SECONDS = 30

/** Idle connections are closed after this time, so that other processes can connect. */
const IDLE_TIMEOUT_SECONDS = 5

/** The pool does not give up its last connections, one for reads and one for commits. */
const MIN_CONNECTIONS = 2

/** Time after which the pool tries to grow again. */
const REGROW_DELAY_SECONDS = 5

/** Each kind of user leaves one in this many connections to the other. */
const CONNECTIONS_PER_RESERVATION = 4

/** The pool as one kind of user sees it. */
export interface Pool {
  readonly acquire: () => Promise<Connection>
  /** Returns a connection to the pool. The caller sets `needsRollback` first if a transaction may still be open. */
  readonly release: (connection: Connection) => void
  /** Runs `run` with a connection. It must leave no transaction open. */
  readonly use: <A>(run: (connection: Connection) => Promise<A>) => Promise<A>
  readonly execute: (statements: ReadonlyArray<Statement>) => Promise<ReadonlyArray<Row>>
  /** Fails the queries in flight, the waiters and all later users with `error`. */
  readonly abort: (error: Error) => void
}

export interface PoolOptions {
  readonly maxConnections: number
  /** Schema name, quoted as a SQL identifier. */
  readonly schema: string
  readonly open: (signal: AbortSignal) => Promise<Connection>
  readonly openListener: (signal: AbortSignal) => Promise<Connection>
  /** Called when the process continues after a freeze. */
  readonly onFreeze: () => void
  readonly log: DriverLog
}

interface Waiter {
  readonly resolve: (connection: Connection) => void
  readonly reject: (error: unknown) => void
  readonly deadlineSeconds: number
}

/** The state of either the readers or the committers. */
interface Users {
  readonly timeoutSeconds: number
  readonly waiters: Array<Waiter>
  inUse: number
  abortError: Error | undefined
}

interface Usage {
  /** Whether a reader or a committer has the connection. It is `undefined` while the connection is idle. */
  users: Users | undefined
  /** The connection's number of responses when the pool last saw it change, and the time of that. */
  responseCount: number
  respondedSeconds: number
  isStale: boolean
}

/** The monotonic clock cannot show every freeze, because it stops with a suspended machine. */
// @effect-diagnostics-next-line globalDate:off
const wallClockMillis = (): number => Date.now()

const makeUsers = (timeoutSeconds: number): Users => ({ timeoutSeconds, waiters: [], inUse: 0, abortError: undefined })

export class ConnectionPool {
  readonly #options: PoolOptions
  readonly #readers = makeUsers(READ_TIMEOUT_SECONDS)
  readonly #committers = makeUsers(QUERY_TIMEOUT_SECONDS)
  readonly reads = this.#poolFor(this.#readers)
  readonly commits = this.#poolFor(this.#committers)
  readonly #usages = new Map<Connection, Usage>()
  readonly #idle = new IdleConnections((connection) => this.#rollBack(connection))
  readonly #closing = new Set<Promise<void>>()
  /** The server's sessions that may still be running although their connections broke. */
  readonly #lost: LostSessions
  readonly #lossListeners = new Set<(error: BackendError) => void>()
  readonly #closed = new AbortController()
  /** The number of connections that the server is known to allow. */
  #limit: number
  #regrowSeconds = 0
  #opening: Promise<void> | undefined
  #openingAbort = new AbortController()
  #hasRestartedOpening = false
  #pingCount = 0
  #awakeMillis = wallClockMillis()
  #isCheckingLost = false
  #listener: Connection | undefined
  /** Set while the server refuses even the first connection of the pool as one too many. */
  #refusal: BackendError | undefined
  /** The pool's clock. It does not advance while the process is frozen. */
  #seconds = 0
  readonly #timer = setInterval(() => this.#tick(), 1_000).unref()

  constructor(options: PoolOptions) {
    this.#options = options
    this.#limit = options.maxConnections - 1
    this.#lost = new LostSessions(options.schema)
  }

  recordCommit(): void {
    this.#idle.recordCommit()
  }

  onLostQuery(listener: (error: BackendError) => void): () => void {
    this.#lossListeners.add(listener)
    return () => this.#lossListeners.delete(listener)
  }

  /** Opens the listener's connection, after closing its previous one. */
  async openListener(): Promise<Connection> {
    const previous = this.#listener
    this.#listener = undefined
    if (previous !== undefined) await this.#close(previous)
    if (this.#refusal !== undefined) throw this.#refusal
    try {
      this.#listener = await this.#options.openListener(this.#closed.signal)
      return this.#listener
    } catch (error) {
      if (isTooManyConnections(error) && this.#usages.size > 0) this.#reduceLimit(error)
      throw error
    }
  }

  /** Closes all connections, also those in use. It does not wait for a server that is silent. */
  async close(): Promise<void> {
    clearInterval(this.#timer)
    this.#closed.abort()
    this.#openingAbort.abort()
    this.commits.abort(closedError())
    this.reads.abort(closedError())
    for (const connection of this.#idle.list()) connection.destroy(closedError())
    await Promise.all([this.#opening, this.#listener?.end(), this.#lost.close(), ...this.#closing])
  }

  #poolFor(users: Users): Pool {
    const acquire = () => this.#acquire(users)
    const use = async <A>(run: (connection: Connection) => Promise<A>): Promise<A> => {
      const connection = await acquire()
      try {
        return await run(connection)
      } finally {
        this.#release(connection)
      }
    }
    return {
      acquire,
      release: (connection) => this.#release(connection),
      use,
      execute: (statements) => use((connection) => connection.execute(statements)),
      abort: (error) => {
        users.abortError = error
        for (const { reject } of users.waiters.splice(0)) reject(error)
        for (const [connection, usage] of this.#usages) if (usage.users === users) connection.destroy(error)
      }
    }
  }

  #acquire(users: Users): Promise<Connection> {
    if (users.abortError !== undefined) return Promise.reject(users.abortError)
    this.#detectFreeze()
    return new Promise((resolve, reject) => {
      users.waiters.push({ resolve, reject, deadlineSeconds: this.#seconds + ACQUIRE_TIMEOUT_SECONDS })
      this.#dispatch()
    })
  }

  #assign(connection: Connection, users: Users): Connection {
    const usage = this.#usages.get(connection)!
    usage.users = users
    users.inUse++
    connection.timeoutSeconds = usage.isStale ? PING_TIMEOUT_SECONDS : users.timeoutSeconds
    connection.mayCommit = users === this.#committers
    return connection
  }

  #serveWaiter(users: Users, connection: Connection): void {
    const waiter = users.waiters.shift()!
    waiter.resolve(this.#assign(connection, users))
  }

  #release(connection: Connection): void {
    const usage = this.#usages.get(connection)
    if (usage === undefined) return
    if (usage.users !== undefined) usage.users.inUse--
    usage.users = undefined
    if (this.#usages.size > this.#limit || this.#closed.signal.aborted) return connection.destroy(closedError())
    const next = usage.isStale ? undefined : this.#nextUsers()
    const areOthersInUse = this.#readers.inUse + this.#committers.inUse > 0
    if (next === undefined) this.#idle.add(connection, areOthersInUse)
    else this.#serveWaiter(next, connection)
    this.#dispatch()
  }

  /** Returns the kind of user that gets the next connection. Commits come first, but neither kind may take all. */
  #nextUsers(): Users | undefined {
    const reserved = Math.max(1, Math.floor((this.#limit + 1) / CONNECTIONS_PER_RESERVATION))
    const maxInUse = Math.max(1, this.#limit - reserved)
    const committing = this.#committers.inUse + this.#lost.committingCount
    if (this.#committers.waiters.length > 0 && committing < maxInUse) return this.#committers
    return this.#readers.waiters.length > 0 && this.#readers.inUse < maxInUse ? this.#readers : undefined
  }

  /** Gives idle connections to waiters, and opens a connection if that would serve another. */
  #dispatch(): void {
    for (let users = this.#nextUsers(); users !== undefined; users = this.#nextUsers()) {
      const connection = this.#idle.take()
      if (connection === undefined) break
      if (this.#usages.get(connection)!.isStale) this.#ping(connection)
      else this.#serveWaiter(users, connection)
    }
    if (this.#shouldOpen()) this.#open()
  }

  #shouldOpen(): boolean {
    if (this.#pingCount > 0 || this.#opening !== undefined) return false
    if (this.#readers.waiters.length + this.#committers.waiters.length === 0) return false
    const count = this.#usages.size + this.#closing.size + this.#lost.committingCount
    // One connection is set aside for the listener.
    const maxCount = this.#options.maxConnections - 1
    if (count >= maxCount) return false
    const mayRegrow = this.#limit < maxCount && this.#seconds >= this.#regrowSeconds
    if (this.#usages.size === 0 || mayRegrow) return true
    return count < this.#limit && this.#nextUsers() !== undefined
  }

  #open(): void {
    this.#hasRestartedOpening = this.#openingAbort.signal.aborted
    this.#openingAbort = new AbortController()
    this.#opening = this.#options.open(this.#openingAbort.signal).then(
      (connection) => this.#add(connection),
      (error) => this.#onOpenFailure(error)
    )
  }

  #add(connection: Connection): void {
    this.#opening = undefined
    this.#refusal = undefined
    this.#usages.set(connection, {
      users: undefined,
      responseCount: 0,
      respondedSeconds: this.#seconds,
      isStale: false
    })
    this.#limit = Math.max(this.#limit, this.#usages.size + this.#lost.committingCount)
    connection.onLost(({ error, wasBusy }) => {
      if (wasBusy) this.#reportLoss(connection, error)
      this.#remove(connection, wasBusy)
    })
    this.#release(connection)
  }

  /** Continues with the connections that are open. The waiters fail only if there is none. */
  #onOpenFailure(error: BackendError): void {
    this.#opening = undefined
    if (this.#openingAbort.signal.aborted) return this.#dispatch()
    if (this.#usages.size > 0) return this.#reduceLimit(error)
    if (isTooManyConnections(error)) {
      this.#refusal = error
      this.#warnAboutLimit(error)
      this.#listener?.destroy(error)
    }
    for (const { waiters } of [this.#committers, this.#readers]) {
      for (const { reject } of waiters.splice(0)) reject(error)
    }
  }

  /** Stops growing for a while after a failure to connect. At the server's limit, it also gives up one connection. */
  #reduceLimit(error: unknown): void {
    const count = this.#usages.size + this.#lost.committingCount
    const isAtLimit = isTooManyConnections(error)
    this.#limit = isAtLimit && count > MIN_CONNECTIONS ? count - 1 : count
    this.#regrowSeconds = this.#seconds + REGROW_DELAY_SECONDS
    if (isAtLimit) this.#warnAboutLimit(error)
    else if (!this.#closed.signal.aborted) {
      this.#options.log.warn("could not open another connection. Continuing with those that are open", error)
    }
    if (this.#usages.size > this.#limit) this.#idle.list()[0]?.destroy(closedError())
  }

  #warnAboutLimit(error: unknown): void {
    const { log, maxConnections } = this.#options
    log.warn(
      `the server allows fewer connections than maxConnections (${maxConnections}). Continuing with fewer. ` +
        "Lower maxConnections, or raise the connection limit of the role, database, server or pooler",
      error
    )
  }

  /**
   * Tells the `onLostQuery` listeners that a query got no answer. It does not report an error that the server has sent,
   * or the failure of a connection that was already stale.
   */
  #reportLoss({ timeoutSeconds }: Connection, error: Error): void {
    if (toServerError(error) !== undefined || timeoutSeconds === PING_TIMEOUT_SECONDS) return
    for (const listener of this.#lossListeners) listener(toBackendError(error, "read"))
  }

  #remove(connection: Connection, wasBusy: boolean): void {
    const { users } = this.#usages.get(connection)!
    this.#usages.delete(connection)
    if (users === undefined) this.#idle.remove(connection)
    else users.inUse--
    if (wasBusy && connection.mayCommit) this.#lost.addCommitting(connection)
    else this.#countUntil(this.#close(connection))
    if (connection.hasTimedOut) this.#closeSuspects()
    this.#checkLost()
    this.#dispatch()
  }

  /** Counts a connection against `maxConnections` until it is closed. */
  #countUntil(closed: Promise<unknown>): void {
    const closing = closed.then(() => {
      this.#closing.delete(closing)
      this.#dispatch()
    })
    this.#closing.add(closing)
  }

  async #close(connection: Connection): Promise<void> {
    const isConfirmed = await connection.end()
    if (!isConfirmed) this.#lost.addUnconfirmed(connection)
  }

  /** Closes all connections that have not responded lately, so that they do not time out one after the other. */
  #closeSuspects(): void {
    const error = new ConnectionLost(
      "the connection was closed, because the server did not respond on it or on another"
    )
    this.#options.log.warn("the server did not respond to a query in time. Replacing the connections that are silent")
    // No waiter may receive a suspect in the meantime.
    const suspects = [...this.#usages]
      .filter(([connection, { isStale }]) => isStale || this.#quietSeconds(connection) >= SUSPECT_SECONDS)
      .map(([connection]) => connection)
    for (const connection of suspects) this.#idle.remove(connection)
    for (const connection of suspects) connection.destroy(error)
  }

  #quietSeconds(connection: Connection): number {
    const usage = this.#usages.get(connection)!
    if (usage.responseCount !== connection.responseCount) {
      usage.responseCount = connection.responseCount
      usage.respondedSeconds = this.#seconds
    }
    return this.#seconds - usage.respondedSeconds
  }

  /** `execute` begins with the ROLLBACK that the connection needs, so no statement is passed. */
  #rollBack(connection: Connection): void {
    this.#assign(connection, this.#readers).execute([])
      .then(() => this.#release(connection), (error) => connection.destroy(error))
  }

  #ping(connection: Connection): void {
    this.#pingCount++
    this.#assign(connection, this.#readers)
    this.#usages.get(connection)!.isStale = false
    connection.execute([])
      .finally(() => {
        this.#pingCount--
      })
      .then(() => this.#release(connection), (error) => connection.destroy(error))
      .finally(() => this.#dispatch())
  }

  /** A request can arrive before the first tick after a freeze, so both `#acquire` and `#tick` call this. */
  #detectFreeze(): void {
    const previousMillis = this.#awakeMillis
    this.#awakeMillis = wallClockMillis()
    if (this.#awakeMillis - previousMillis < FREEZE_MILLIS) return
    for (const [connection, usage] of this.#usages) {
      usage.isStale = true
      connection.restartTimeout(PING_TIMEOUT_SECONDS)
    }
    // The opening restarts only once, because it can itself be the freeze, as with a synchronous password command.
    if (this.#opening !== undefined && !this.#hasRestartedOpening) this.#openingAbort.abort()
    this.#options.onFreeze()
  }

  #checkLost(): void {
    if (this.#isCheckingLost || this.#lost.isEmpty) return
    this.#isCheckingLost = true
    // After a failure, the next tick tries again.
    void this.reads.use((connection) => this.#lost.check(connection, (lost) => this.#countUntil(lost.end())))
      .catch(() => {})
      .then(() => {
        this.#isCheckingLost = false
      })
  }

  #tick(): void {
    this.#seconds++
    this.#detectFreeze()
    for (const [connection, usage] of this.#usages) {
      if (this.#quietSeconds(connection) >= STALE_SECONDS && usage.users === undefined) usage.isStale = true
    }
    for (const connection of this.#idle.list().slice(0, -MIN_CONNECTIONS)) {
      if (this.#quietSeconds(connection) >= IDLE_TIMEOUT_SECONDS) connection.destroy(closedError())
    }
    for (const { waiters } of [this.#committers, this.#readers]) {
      while (waiters.length > 0 && waiters[0]!.deadlineSeconds < this.#seconds) {
        waiters.shift()!.reject(new Error(`no connection became free within ${ACQUIRE_TIMEOUT_SECONDS} seconds`))
      }
    }
    this.#checkLost()
    this.#dispatch()
  }
}
