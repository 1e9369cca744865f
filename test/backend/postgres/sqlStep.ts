/** A SQL step whose tables (`projectedTable.ts`) show every repeated or missing effect. */
import { Effect, Schema } from "effect"
import { DgenWorkflow } from "effect-dgen"
import { SqlClient } from "effect/sql"
import type { SqlError } from "effect/sql/SqlError"

export const insert = (schema: string, event: number) =>
  SqlClient.SqlClient.use((sql) => sql`INSERT INTO ${sql(`${schema}_events`)} (event) VALUES (${event})`)

/** Every caller updates the same row, so an open transaction blocks the next. */
export const lockTotal = (schema: string) =>
  SqlClient.SqlClient.use((sql) => sql`UPDATE ${sql(`${schema}_total`)} SET count = count + 1`)

/** The step "step EVENT", which inserts `event`, runs `rest` and returns its name. */
export const sqlStep = <R = never>(
  schema: string,
  event: number,
  rest?: Effect.Effect<unknown, string | SqlError, R>
) =>
  DgenWorkflow.activitySql({
    name: `step ${event}`,
    success: Schema.String,
    error: Schema.String,
    execute: Effect.as(Effect.andThen(insert(schema, event), rest ?? Effect.void), `step ${event}`)
  })
