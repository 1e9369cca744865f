/**
 * One connection to a PostgreSQL server.
 *
 * Owner: the caller that acquired it from a pool. It has one owner at a time.
 *
 * 1. Each query is one round trip. It uses unnamed statements and relies on no session state from earlier queries, so
 *    it works through a pooler that assigns each transaction a different session.
 * 2. Any error other than a statement error marks the connection as lost and rejects all pending queries. A query
 *    timeout has the same effect, and so has an error which shows that the server or the store has changed.
 * 3. A transaction that the previous owner left open is rolled back by the next call of `execute`, in the same query.
 */
import { ConnectionLost, isConnectionLost, isWrongServer } from "./errors.ts"
import type { Parameter } from "./parameters.ts"
import type { PgCallback, PgClient, PgConfig, PgModule, PgNotification, PgProtocol, PgSubmittable } from "./pgModule.ts"

/**
 * Query timeout in milliseconds. It exceeds both the transaction time limit and the time that a commit waits for its
 * lock on a busy PostgreSQL server.
 */
export const QUERY_TIMEOUT_MILLIS = 20_000

export interface Statement {
  readonly text: string
  readonly values: ReadonlyArray<Parameter>
}

/** The columns of a row, in PostgreSQL's text format. */
export type Row = ReadonlyArray<string | null>

const ROLLBACK: Statement = { text: "ROLLBACK", values: [] }

/**
 * Statements that are sent together. The query bypasses the result objects and type parsers of `pg`, because the
 * parsers are global and the application may replace them.
 */
class PipelinedQuery implements PgSubmittable {
  /** Read by tracing libraries. */
  readonly text: string
  /** Mutable because the query timeout of `pg` and tracing libraries replace it with a wrapper. */
  callback: PgCallback
  readonly #statements: ReadonlyArray<Statement>
  readonly #rows: Array<Row>

  constructor(statements: ReadonlyArray<Statement>, rows: Array<Row>, callback: PgCallback) {
    this.text = statements.at(-1)!.text
    this.callback = callback
    this.#statements = statements
    this.#rows = rows
  }

  submit(protocol: PgProtocol): void {
    protocol.stream.cork()
    for (const statement of this.#statements) {
      protocol.parse(statement)
      protocol.bind(statement)
      protocol.execute()
    }
    protocol.sync()
    protocol.stream.uncork()
  }

  handleDataRow({ fields }: { readonly fields: Row }): void {
    this.#rows.push(fields)
  }

  handleCommandComplete(): void {}

  handleError(error: Error): void {
    this.callback(error)
  }

  handleReadyForQuery(): void {
    this.callback(null)
  }
}

export class Connection {
  /** Whether the previous owner may have left a transaction open (invariant 3). */
  needsRollback = false
  readonly #client: PgClient
  #lostError: Error | undefined
  #onLost: (() => void) | undefined
  /** The `reject` functions of the queries in flight. */
  readonly #pendingRejects = new Set<(error: Error) => void>()
  /**
   * The query timeout. It restarts when a query is sent on an idle connection. The timer is unreferenced, because the
   * socket already keeps the process alive.
   */
  readonly #queryTimer = setTimeout(() => {
    if (this.#pendingRejects.size > 0) {
      this.destroy(new ConnectionLost(`the server did not respond within ${QUERY_TIMEOUT_MILLIS} ms`))
    }
  }, QUERY_TIMEOUT_MILLIS).unref()

  private constructor(client: PgClient) {
    this.#client = client
    client.on("error", (error) => this.destroy(error))
    client.on("end", () => this.destroy(new ConnectionLost("the connection ended unexpectedly")))
  }

  static async open(pg: PgModule, config: PgConfig): Promise<Connection> {
    const client = new pg.Client(config)
    const connection = new Connection(client)
    try {
      await client.connect()
      return connection
    } catch (cause) {
      connection.destroy(cause instanceof Error ? cause : new ConnectionLost(String(cause)))
      throw cause
    }
  }

  get isLost(): boolean {
    return this.#lostError !== undefined
  }

  onLost(listener: () => void): void {
    this.#onLost = listener
    if (this.#lostError !== undefined) listener()
  }

  onNotification(listener: (message: PgNotification) => void): void {
    this.#client.on("notification", listener)
  }

  /** Runs statements without parameters in one round trip. */
  query(...texts: ReadonlyArray<string>): Promise<ReadonlyArray<Row>> {
    return this.execute(texts.map((text) => ({ text, values: [] })))
  }

  /** Runs statements in one round trip and returns their rows. After an error, `rows` has those that preceded it. */
  execute(statements: ReadonlyArray<Statement>, rows: Array<Row> = []): Promise<ReadonlyArray<Row>> {
    const all = this.needsRollback ? [ROLLBACK, ...statements] : statements
    this.needsRollback = false
    return new Promise((resolve, reject) => {
      if (this.#lostError !== undefined) return reject(this.#lostError)
      this.#client.query(
        new PipelinedQuery(all, rows, (error) => {
          this.#pendingRejects.delete(reject)
          if (!error) return resolve(rows)
          if (isConnectionLost(error) || isWrongServer(error)) this.destroy(error)
          reject(error)
        })
      )
      if (this.#pendingRejects.add(reject).size === 1) this.#queryTimer.refresh()
    })
  }

  /** Marks the connection as lost, destroys its socket and rejects all pending queries (invariant 2). */
  destroy(error: Error): void {
    if (this.#lostError !== undefined) return
    this.#lostError = error
    this.#client.connection.stream.destroy()
    clearTimeout(this.#queryTimer)
    for (const fail of this.#pendingRejects) fail(error)
    this.#onLost?.()
  }

  /** Closes the connection gracefully. */
  async end(): Promise<void> {
    if (this.#lostError !== undefined) return
    this.#onLost = undefined
    clearTimeout(this.#queryTimer)
    this.#lostError = new ConnectionLost("the connection was closed")
    await this.#client.end().catch(() => {})
  }
}
