/** The handler of a SQL projection whose tables show every repeated or missing event. */
import { PgClient } from "@effect/sql-pg"
import { Effect, Layer, Redacted } from "effect"
import { SqlClient } from "effect/sql"
import type { Batch } from "../../server/extensions/projections/feed.ts"

export const sqlLayer = (url: string) => Layer.fresh(PgClient.layer({ url: Redacted.make(url) }))

export const createTables = (schema: string): string =>
  `CREATE TABLE ${schema}_events (id serial, event int); CREATE TABLE ${schema}_total AS SELECT 0 AS count`

/** Every batch updates the same row, so an open transaction blocks the next. */
export const insertEvents = (schema: string) =>
  Effect.fnUntraced(function*(batch: Batch) {
    const sql = yield* SqlClient.SqlClient
    yield* sql`UPDATE ${sql(`${schema}_total`)} SET count = count + ${batch.length}`
    for (const { event } of batch) yield* sql`INSERT INTO ${sql(`${schema}_events`)} (event) VALUES (${event})`
  })
