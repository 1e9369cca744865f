/**
 * The sessions of a backend layer on the PostgreSQL server: their settings, and what remains of them after their
 * connections were lost.
 *
 * A _session_ is the server's end of a connection, and can outlive it. For example, a synchronous standby stops, a
 * commit waits for it, and the client times out and retries on a new connection. If the waiting sessions were not
 * counted, the retries would use up all of the server's connections.
 *
 * Owner: the pool.
 *
 * 1. A session that belongs to one connection alone gets settings with which the server ends it if the client is gone.
 *    A pooler's session is shared with other clients, so it is never configured or terminated.
 * 2. A session that may be committing is never cancelled or terminated. Either would end its wait for a synchronous
 *    standby, and leave a commit that is visible but not replicated. Closing the socket is safe: it ends a wait for a
 *    lock, but not a wait for a standby.
 * 3. Such a session counts against `maxConnections` until the server shows that it is no longer running a query.
 * 4. Any other session that did not confirm the close of its connection is terminated.
 */
import type { DriverLog } from "../../shared/driverLog.ts"
import { isConnectionLost } from "../common/errors.ts"
import { IDLE_TRANSACTION_LIMIT_MILLIS } from "../sql/readFunctions.ts"
import type { Connection, Statement } from "./connection.ts"

/** The limits that would end a slow commit. The driver has its own, which leave the commit running. */
const TIMEOUT_SETTINGS = ["statement_timeout", "lock_timeout", "transaction_timeout"]

/** The SQL expressions of the settings. Times are in milliseconds, and those of keepalive in seconds. */
const SESSION_SETTINGS = {
  ...Object.fromEntries(TIMEOUT_SETTINGS.map((name) => [name, 0])),
  idle_in_transaction_session_timeout: IDLE_TRANSACTION_LIMIT_MILLIS,
  // A standby inherits the primary's default, but refuses every query under SERIALIZABLE.
  default_transaction_isolation:
    "CASE WHEN pg_is_in_recovery() THEN 'read committed' ELSE current_setting('default_transaction_isolation') END",
  // Ends the session of a stopped client, or of a lost connection that a proxy keeps open.
  idle_session_timeout: "COALESCE(NULLIF(current_setting('idle_session_timeout'), '0'), '2min')",
  // Ends a running query whose client has closed the socket.
  client_connection_check_interval: 250,
  // End a session whose client is unreachable, or has stopped reading results or notifications.
  tcp_keepalives_idle: 15,
  tcp_keepalives_interval: 5,
  tcp_keepalives_count: 3,
  tcp_user_timeout: 30_000
}

/** Some settings are missing in older versions of PostgreSQL or on some operating systems, so each may fail. */
const SET_ALL = Object.entries(SESSION_SETTINGS).map(([name, value]) =>
  `BEGIN PERFORM set_config('${name}', ${value}::text, false); EXCEPTION WHEN OTHERS THEN NULL; END;`
).join(" ")

const SHORT_TIMEOUTS =
  `SELECT string_agg(name, ' and ') FROM pg_settings WHERE CASE WHEN name = ANY ('{${TIMEOUT_SETTINGS}}') ` +
  `THEN reset_val::int BETWEEN 1 AND ${IDLE_TRANSACTION_LIMIT_MILLIS - 1} END`

/** Identifies the server's run and the time, because a process id alone can be reused. */
const SESSION_ID = "concat_ws(' ', pg_backend_pid(), extract(epoch FROM pg_postmaster_start_time()), " +
  "extract(epoch FROM clock_timestamp()))"

/** Builds a condition that is true if the row of `pg_stat_activity` is the session with a `SESSION_ID`. */
const isSession = (id: string): string =>
  `pid::text = split_part(${id}, ' ', 1) ` +
  `AND extract(epoch FROM pg_postmaster_start_time())::text = split_part(${id}, ' ', 2) ` +
  `AND extract(epoch FROM backend_start) <= split_part(${id}, ' ', 3)::numeric`

/** Configures the session of a new connection in one round trip. A pooler reports a made-up process id. */
export const setUpSession = async (connection: Connection, log: DriverLog): Promise<void> => {
  const isDirect = `pg_backend_pid()::bigint = ${connection.processId}`
  const [row] = await connection.query(
    "BEGIN",
    "SET LOCAL transaction_isolation = 'read committed'",
    "SET LOCAL statement_timeout = 0",
    `SELECT CASE WHEN ${isDirect} THEN ${SESSION_ID} END, CASE WHEN NOT ${isDirect} THEN (${SHORT_TIMEOUTS}) END`,
    `DO $$ BEGIN IF ${isDirect} THEN ${SET_ALL} END IF; END $$`,
    "COMMIT"
  )
  const [id, shortTimeouts] = row!
  connection.sessionId = id ?? undefined
  if (shortTimeouts === null) return
  log.warn(
    `the role has a short ${shortTimeouts}, which cannot be changed through a pooler and can cancel a slow commit. ` +
      "Set each such timeout to 0 with ALTER ROLE"
  )
}

/** Lifts the limit on how long a session may be idle, which a listener without watches would reach. */
export const allowIdleSession = async (connection: Connection): Promise<void> => {
  if (connection.sessionId !== undefined) await connection.query("RESET idle_session_timeout")
}

/** Maximum number of sessions that wait to be terminated. The server's own limits end the others. */
const MAX_UNCONFIRMED = 1_000

/** The sessions that may have outlived their connections. */
export class LostSessions {
  readonly #schema: string
  /** The connections that were lost during a commit, with the time of the loss. */
  readonly #committing = new Map<Connection, number>()
  /** The ids of the sessions to terminate, because they did not confirm the close of their connections. */
  readonly #unconfirmed = new Set<string>()

  /** `schema` is quoted as a SQL identifier. */
  constructor(schema: string) {
    this.#schema = schema
  }

  get committingCount(): number {
    return this.#committing.size
  }

  get isEmpty(): boolean {
    return this.#committing.size + this.#unconfirmed.size === 0
  }

  addCommitting(connection: Connection): void {
    this.#committing.set(connection, performance.now())
  }

  addUnconfirmed({ sessionId }: Connection): void {
    if (sessionId !== undefined && this.#unconfirmed.size < MAX_UNCONFIRMED) this.#unconfirmed.add(sessionId)
  }

  /**
   * Terminates and forgets sessions, in one query. If the role may not do that, it only forgets them. `onEnded` must
   * close the connection of a commit that is no longer running.
   */
  async check(connection: Connection, onEnded: (lost: Connection) => void): Promise<void> {
    const committing = [...this.#committing]
    const unconfirmed = [...this.#unconfirmed]
    const rows = await connection.execute([
      ...committing.map(([{ sessionId }, lostMillis]) => this.#isRunning(sessionId, lostMillis)),
      {
        text: "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE EXISTS " +
          `(SELECT FROM unnest(string_to_array($1, ',')) id WHERE ${isSession("id")})`,
        values: [unconfirmed.join()]
      }
    ]).catch((cause) => isConnectionLost(cause) ? Promise.reject(cause) : [])
    for (const id of unconfirmed) this.#unconfirmed.delete(id)
    committing.forEach(([lost], index) => {
      const isRunning = rows[index]?.[0] === "t"
      if (isRunning) return
      this.#committing.delete(lost)
      onEnded(lost)
    })
  }

  /** Behind a pooler, any query on the store that has been running since before the loss may be the lost one. */
  #isRunning(sessionId: string | undefined, lostMillis: number): Statement {
    const exists = "SELECT EXISTS (SELECT FROM pg_stat_activity WHERE state = 'active' AND"
    if (sessionId !== undefined) return { text: `${exists} ${isSession("$1")})`, values: [sessionId] }
    return {
      text: `${exists} datname = current_database() AND pid <> pg_backend_pid() AND strpos(query, $1) > 0 ` +
        "AND query_start < clock_timestamp() - $2::float8 * interval '1 millisecond')",
      values: [`${this.#schema}.`, String(performance.now() - lostMillis)]
    }
  }

  async close(): Promise<void> {
    await Promise.all(Array.from(this.#committing.keys(), (connection) => connection.end()))
  }
}
