/**
 * Holds the idle connections of a pool, and decides when to roll back the read transactions that were left open on
 * them. The most recently used connection is used next.
 *
 * Owner: the pool.
 *
 * 1. A transaction left open by the previous user is rolled back by the next user's first query, which saves a round
 *    trip. An open snapshot prevents the removal of dead rows and occupies a pooler's session, so an idle connection
 *    is also rolled back after a delay. The delay is short, except for the connection that will be used next.
 * 2. Behind a pooler, that delay is short too while other connections are in use, because their queries may be waiting
 *    for the session.
 */
import type { Connection } from "./connection.ts"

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

export class IdleConnections {
  readonly #stack: Array<IdleConnection> = []
  readonly #rollBack: (connection: Connection) => void

  /** `rollBack` receives a connection that is no longer idle. */
  constructor(rollBack: (connection: Connection) => void) {
    this.#rollBack = rollBack
  }

  /** Returns the connections, the least recently used first. */
  list(): ReadonlyArray<Connection> {
    return this.#stack.map(({ connection }) => connection)
  }

  take(): Connection | undefined {
    const idle = this.#stack.pop()
    clearTimeout(idle?.rollbackTimer)
    return idle?.connection
  }

  add(connection: Connection, areOthersInUse: boolean): void {
    const idle: IdleConnection = { connection, rollbackTimer: undefined, commits: 0 }
    const previous = this.#stack.at(-1)
    if (previous?.connection.needsRollback === true && !connection.needsRollback) {
      // The connection with the open transaction stays on top, so that its next user rolls it back for free.
      this.#stack.splice(-1, 0, idle)
      return
    }
    if (previous !== undefined) this.#scheduleRollback(previous, ROLLBACK_DELAY_MILLIS)
    this.#stack.push(idle)
    const mayBlockOthers = areOthersInUse && connection.sessionId === undefined
    this.#scheduleRollback(idle, mayBlockOthers ? ROLLBACK_DELAY_MILLIS : NEXT_ROLLBACK_DELAY_MILLIS)
  }

  remove(connection: Connection): void {
    const index = this.#stack.findIndex((idle) => idle.connection === connection)
    if (index < 0) return
    clearTimeout(this.#stack[index]!.rollbackTimer)
    this.#stack.splice(index, 1)
  }

  /** Records a commit in the store, whose dead rows an open snapshot retains. */
  recordCommit(): void {
    const next = this.#stack.at(-1)
    if (next === undefined) return
    next.commits++
    if (next.commits === NEXT_ROLLBACK_COMMITS) this.#scheduleRollback(next, 0)
  }

  #scheduleRollback(idle: IdleConnection, millis: number): void {
    const { connection } = idle
    if (!connection.needsRollback) return
    clearTimeout(idle.rollbackTimer)
    idle.rollbackTimer = setTimeout(() => {
      this.remove(connection)
      this.#rollBack(connection)
    }, millis)
  }
}
