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
import { ConnectionLost, isLost } from "./errors.ts"
import type { PgCallback, PgClient, PgConfig, PgNotification, PgPackage, PgResult, PgSubmittable } from "./pgModule.ts"

/** Longer than a transaction lives, and than a busy server makes a commit wait for its turn. */
export const ANSWER_LIMIT_MILLIS = 20_000

/** The first column of each row, as the server wrote it. */
export type Texts = ReadonlyArray<string | null>

/** A query past the package's results and parsers of types: those are the whole program's, and anybody may set them. */
class TextsQuery implements PgSubmittable {
  readonly text: string
  /** The package's time limit, and who traces it, put theirs in its place. */
  callback: PgCallback<Texts>
  readonly #texts: Array<string | null> = []

  constructor(text: string, callback: PgCallback<Texts>) {
    this.text = text
    this.callback = callback
  }

  submit(connection: { readonly query: (text: string) => void }): void {
    connection.query(this.text)
  }

  handleRowDescription(): void {}

  handleDataRow({ fields }: { readonly fields: Texts }): void {
    this.#texts.push(fields[0] ?? null)
  }

  handleCommandComplete(): void {}

  handleError(error: Error): void {
    this.callback(error)
  }

  handleReadyForQuery(): void {
    this.callback(null, this.#texts)
  }
}

export class Connection {
  readonly #client: PgClient
  #lost: Error | undefined
  #onLost: (() => void) | undefined
  /** What fails the queries under way. */
  readonly #waiting = new Set<(error: Error) => void>()
  /** Begun anew by a query that finds none under way. It keeps no process running: the socket does. */
  readonly #limit = setTimeout(() => {
    if (this.#waiting.size > 0) {
      this.lose(new ConnectionLost(`the server did not answer within ${ANSWER_LIMIT_MILLIS} ms`))
    }
  }, ANSWER_LIMIT_MILLIS).unref()

  private constructor(client: PgClient) {
    this.#client = client
    client.on("error", (error) => this.lose(error))
    client.on("end", () => this.lose(new ConnectionLost("the connection ended")))
  }

  static async open(pg: PgPackage, config: PgConfig): Promise<Connection> {
    const client = new pg.Client(config)
    const connection = new Connection(client)
    try {
      await client.connect()
      return connection
    } catch (cause) {
      connection.lose(cause instanceof Error ? cause : new ConnectionLost(String(cause)))
      throw cause
    }
  }

  get isLost(): boolean {
    return this.#lost !== undefined
  }

  onLost(listener: () => void): void {
    this.#onLost = listener
    if (this.#lost !== undefined) listener()
  }

  onNotification(listener: (message: PgNotification) => void): void {
    this.#client.on("notification", listener)
  }

  /** Runs a text of statements, and succeeds with the rows of those that select. */
  async query(text: string): Promise<ReadonlyArray<PgResult["rows"]>> {
    const answer = await this.#ask<PgResult | ReadonlyArray<PgResult>>((callback) =>
      this.#client.query({ text, rowMode: "array" }).then((results) => callback(null, results), callback)
    )
    const results = "length" in answer ? answer : [answer]
    return results.filter(({ command }) => command === "SELECT").map(({ rows }) => rows)
  }

  /** Runs a text of statements that answer with one column, or with none. */
  texts(text: string): Promise<Texts> {
    return this.#ask((callback) => this.#client.query(new TextsQuery(text, callback)))
  }

  #ask<A>(send: (callback: PgCallback<A>) => void): Promise<A> {
    return new Promise((resolve, reject) => {
      if (this.#lost !== undefined) return reject(this.#lost)
      send((error, answer) => {
        this.#waiting.delete(reject)
        if (!error) return resolve(answer!)
        if (isLost(error)) this.lose(error)
        reject(error)
      })
      if (this.#waiting.add(reject).size === 1) this.#limit.refresh()
    })
  }

  /** Gives it up (2). */
  lose(error: Error): void {
    if (this.#lost !== undefined) return
    this.#lost = error
    this.#client.connection.stream.destroy()
    clearTimeout(this.#limit)
    for (const fail of this.#waiting) fail(error)
    this.#onLost?.()
  }

  /** Ends it in order. */
  async end(): Promise<void> {
    if (this.#lost !== undefined) return
    this.#onLost = undefined
    clearTimeout(this.#limit)
    this.#lost = new ConnectionLost("the connection was closed")
    await this.#client.end().catch(() => {})
  }
}
