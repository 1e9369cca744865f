/**
 * One connection to a PostgreSQL server.
 *
 * Owner: the caller that acquired it from a pool. It has one owner at a time.
 *
 * 1. Each SQL string is sent as one query and relies on no session state from earlier queries. It therefore
 *    works through a pooler that assigns each transaction a different session.
 * 2. Any error other than a statement error marks the connection as lost and rejects all pending queries. A query
 *    timeout has the same effect.
 */
import { ConnectionLost, isConnectionLost } from "./errors.ts"
import type { PgCallback, PgClient, PgConfig, PgModule, PgNotification, PgResult, PgSubmittable } from "./pgModule.ts"

/**
 * Query timeout in milliseconds. It exceeds both the transaction time limit and the time that a commit waits for its
 * lock on a busy PostgreSQL server.
 */
export const QUERY_TIMEOUT_MILLIS = 20_000

/** The first column of each row, in PostgreSQL's text format. */
export type TextColumn = ReadonlyArray<string | null>

/**
 * A query that bypasses the result objects and type parsers of `pg`. The parsers are global, and the application may
 * replace them.
 */
class TextColumnQuery implements PgSubmittable {
  readonly text: string
  /** Mutable because the query timeout of `pg` and tracing libraries replace it with a wrapper. */
  callback: PgCallback<TextColumn>
  readonly #values: Array<string | null> = []

  constructor(text: string, callback: PgCallback<TextColumn>) {
    this.text = text
    this.callback = callback
  }

  submit(connection: { readonly query: (text: string) => void }): void {
    connection.query(this.text)
  }

  handleRowDescription(): void {}

  handleDataRow({ fields }: { readonly fields: TextColumn }): void {
    this.#values.push(fields[0] ?? null)
  }

  handleCommandComplete(): void {}

  handleError(error: Error): void {
    this.callback(error)
  }

  handleReadyForQuery(): void {
    this.callback(null, this.#values)
  }
}

export class Connection {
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

  /** Runs one or more statements and returns the rows of each SELECT. */
  async query(text: string): Promise<ReadonlyArray<PgResult["rows"]>> {
    const result = await this.#send<PgResult | ReadonlyArray<PgResult>>((callback) =>
      this.#client.query({ text, rowMode: "array" }).then((results) => callback(null, results), callback)
    )
    const results = "length" in result ? result : [result]
    return results.filter(({ command }) => command === "SELECT").map(({ rows }) => rows)
  }

  /** Runs one or more statements that return at most one column, and returns the values as text. */
  queryColumn(text: string): Promise<TextColumn> {
    return this.#send((callback) => this.#client.query(new TextColumnQuery(text, callback)))
  }

  #send<A>(submit: (callback: PgCallback<A>) => void): Promise<A> {
    return new Promise((resolve, reject) => {
      if (this.#lostError !== undefined) return reject(this.#lostError)
      submit((error, result) => {
        this.#pendingRejects.delete(reject)
        if (!error) return resolve(result!)
        if (isConnectionLost(error)) this.destroy(error)
        reject(error)
      })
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
