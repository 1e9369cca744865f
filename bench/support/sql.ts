import { randomUUID } from "node:crypto"
import * as path from "node:path"
import { pathToFileURL } from "node:url"
import { Client, type Pool, type PoolClient } from "pg"

/** Runs SQL on a connection of its own. Returns the first row of a single query. */
export const queryOnce = async (url: string, text: string): Promise<any> => {
  const client = new Client(url)
  await client.connect()
  try {
    return (await client.query(text)).rows?.[0]
  } finally {
    await client.end()
  }
}

/** Runs `body` in a transaction, on a connection of the pool. */
export const inTransaction = async (pool: Pool, body: (client: PoolClient) => Promise<void>): Promise<void> => {
  const client = await pool.connect()
  try {
    await client.query("BEGIN")
    await body(client)
    await client.query("COMMIT")
  } catch (error) {
    await client.query("ROLLBACK")
    throw error
  } finally {
    client.release()
  }
}

/** Returns the `file:` URL for a new SQLite database in `folder`. */
export const newSqliteUrl = (folder: string): string => pathToFileURL(path.join(folder, `${randomUUID()}.db`)).href
