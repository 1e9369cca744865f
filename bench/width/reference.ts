/** What a user would write instead: JSON in tables, validated by the same schemas, with prepared SQL and node:http. */
import { Schema } from "effect"
import { randomUUID } from "node:crypto"
import { once } from "node:events"
import { createServer } from "node:http"
import { DatabaseSync, type StatementSync } from "node:sqlite"
import { fileURLToPath } from "node:url"
import { Pool } from "pg"
import { BoardState, increase, Item } from "./application.ts"

type Sql = (text: string, ...values: Array<string | number>) => Promise<Array<any>>

const openSqlite = (url: string): Sql => {
  const database = new DatabaseSync(fileURLToPath(url))
  database.exec("PRAGMA journal_mode = WAL; PRAGMA synchronous = FULL")
  const statements = new Map<string, StatementSync>()
  return async (text, ...values) => {
    if (!statements.has(text)) statements.set(text, database.prepare(text.replaceAll(/\$\d+/g, "?")))
    return statements.get(text)!.all(...values)
  }
}

const openPostgres = (url: string): Sql => {
  const pool = new Pool({ connectionString: url, idleTimeoutMillis: 0 })
  const names = new Map<string, string>()
  return async (text, ...values) => {
    if (!names.has(text)) names.set(text, `s${names.size}`)
    return (await pool.query({ name: names.get(text), text, values })).rows
  }
}

const ItemJson = Schema.fromJsonString(Item)
const BoardJson = Schema.fromJsonString(BoardState)
const [encodeItem, decodeItem] = [Schema.encodeSync(ItemJson), Schema.decodeSync(ItemJson)]
const [encodeBoard, decodeBoard] = [Schema.encodeSync(BoardJson), Schema.decodeSync(BoardJson)]

export const openReference = async (url: string) => {
  const sql = url.startsWith("file:") ? openSqlite(url) : openPostgres(url)
  await sql("CREATE TABLE boards (id text PRIMARY KEY, json text)")
  await sql("CREATE TABLE items (list text, id text, json text, PRIMARY KEY (list, id))")

  const addBoard = (id: string, items: ReadonlyArray<Item>) =>
    sql("INSERT INTO boards VALUES ($1, $2)", id, encodeBoard({ items }))

  const readBoard = async (id: string) => decodeBoard((await sql("SELECT json FROM boards WHERE id = $1", id))[0].json)

  const insert = (list: string, items: ReadonlyArray<Item>) => {
    const rows = items.map((_, row) => `($${3 * row + 1}, $${3 * row + 2}, $${3 * row + 3})`)
    return sql(`INSERT INTO items VALUES ${rows}`, ...items.flatMap((item) => [list, randomUUID(), encodeItem(item)]))
  }

  const select = async (list: string, limit: number) =>
    (await sql("SELECT id, json FROM items WHERE list = $1 ORDER BY id LIMIT $2", list, limit))
      .map(({ id, json }) => ({ id, item: decodeItem(json) }))

  const changeOne = async (list: string) => {
    const { id, item } = (await select(list, 1))[0]!
    await sql("UPDATE items SET json = $1 WHERE list = $2 AND id = $3", encodeItem(increase(item)), list, id)
  }

  /** Passes the items through a queue table, and takes `batchSize` of them at a time. */
  const queue = async (items: ReadonlyArray<Item>, batchSize: number) => {
    await insert("queue", items)
    const next = "SELECT id FROM items WHERE list = 'queue' LIMIT $1"
    for (let left = items.length; left > 0; left -= batchSize) {
      const rows = await sql(`DELETE FROM items WHERE list = 'queue' AND id IN (${next}) RETURNING json`, batchSize)
      for (const { json } of rows) decodeItem(json)
    }
  }

  /** Commits the start of a workflow, each of its steps, and its end. */
  const saveSteps = async (steps: ReadonlyArray<Item>) => {
    for (const item of [steps[0]!, ...steps, steps[0]!]) await insert("steps", [item])
  }

  const server = createServer(async (request, response) => {
    const [, route, id = "", limit] = request.url!.split("/")
    if (route === "count") return response.end(`${(await readBoard(id)).items.length}`)
    response.end(JSON.stringify(route === "change" ? await changeOne(id) : await select(id, Number(limit))))
  })
  await once(server.listen(0, "127.0.0.1"), "listening")
  return { addBoard, readBoard, insert, select, changeOne, queue, saveSteps, server }
}
