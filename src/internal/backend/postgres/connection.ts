/**
 * One connection to a server.
 *
 * Owner: whoever has it from a pool, one at a time.
 *
 * 1. A text of statements is one message; nothing depends on what an earlier message left in the session, so a pooler may
 *    stand between that gives each transaction another session.
 * 2. It is lost at the first error that is not an answer to a statement, and whoever waits is told so. A server that does not
 *    answer within the time limit is given up like one that is gone.
 */
import { ConnectionLost, isConnectionLost } from "./errors.ts"
import type { PgCallback, PgClient, PgConfig, PgNotification, PgModule, PgResult, PgSubmittable } from "./pgModule.ts"

/** Longer than a transaction lives, and than a busy server makes a commit wait for its turn. */
export const QUERY_TIMEOUT_MILLIS = 20_000

/** The first column of each row, as the server wrote it. */
export type TextColumn = ReadonlyArray<string | null>

/** A query past the package's results and parsers of types: those are the whole program's, and anybody may set them. */
class TextColumnQuery implements PgSubmittable {
  readonly text: string
  /** The package's time limit, and who traces it, put theirs in its place. */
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
  /** What fails the queries under way. */
  readonly #pendingRejects = new Set<(error: Error) => void>()
  /** Begun anew by a query that finds none under way. It keeps no process running: the socket does. */
  readonly #queryTimer = setTimeout(() => {
    if (this.#pendingRejects.size > 0) {
      this.destroy(new ConnectionLost(`the server did not answer within ${QUERY_TIMEOUT_MILLIS} ms`))
    }
  }, QUERY_TIMEOUT_MILLIS).unref()

  private constructor(client: PgClient) {
    this.#client = client
    client.on("error", (error) => this.destroy(error))
    client.on("end", () => this.destroy(new ConnectionLost("the connection ended")))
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

  /** Runs a text of statements, and succeeds with the rows of those that select. */
  async query(text: string): Promise<ReadonlyArray<PgResult["rows"]>> {
    const result = await this.#send<PgResult | ReadonlyArray<PgResult>>((callback) =>
      this.#client.query({ text, rowMode: "array" }).then((results) => callback(null, results), callback)
    )
    const results = "length" in result ? result : [result]
    return results.filter(({ command }) => command === "SELECT").map(({ rows }) => rows)
  }

  /** Runs a text of statements that answer with one column, or with none. */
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

  /** Gives it up (2). */
  destroy(error: Error): void {
    if (this.#lostError !== undefined) return
    this.#lostError = error
    this.#client.connection.stream.destroy()
    clearTimeout(this.#queryTimer)
    for (const fail of this.#pendingRejects) fail(error)
    this.#onLost?.()
  }

  /** Ends it in order. */
  async end(): Promise<void> {
    if (this.#lostError !== undefined) return
    this.#onLost = undefined
    clearTimeout(this.#queryTimer)
    this.#lostError = new ConnectionLost("the connection was closed")
    await this.#client.end().catch(() => {})
  }
}
