/**
 * Runs a single-value query on the application's own database client, inside its open transaction. Clients are
 * recognised by their methods, so nothing is imported from their packages.
 */
import * as Effect from "effect/Effect"
import type { BackendError } from "../../../../BackendError.ts"
import { formatValue } from "../../../diagnostics/formatValue.ts"
import { invalidArgumentError, toBackendError } from "../errors.ts"

/** A `pg` client. */
interface UserPgClient {
  readonly query: (
    query: { readonly text: string; readonly rowMode: "array" }
  ) => Promise<{ readonly rows: ReadonlyArray<ReadonlyArray<unknown>> }>
}

/** Effect's `SqlClient`. It takes the connection for each statement from the fiber's context. */
interface SqlClient {
  readonly unsafe: (
    text: string
  ) => { readonly valuesUnprepared: Effect.Effect<ReadonlyArray<ReadonlyArray<unknown>>, object> }
}

export type UserClient = UserPgClient | SqlClient

/** Maximum depth to which nested causes are searched for a PostgreSQL error. */
const MAX_CAUSE_DEPTH = 5

/** Returns the PostgreSQL error that a client error wraps, or the error itself if there is none. */
const unwrapServerError = (error: unknown): unknown => {
  let current = error
  for (let depth = 0; depth < MAX_CAUSE_DEPTH; depth++) {
    const { cause, code, reason } = Object(current) as { readonly [name: string]: unknown }
    if (typeof code === "string") return current
    const next = reason ?? cause
    if (next === undefined) return error
    current = next
  }
  return error
}

const toQueryError = (error: unknown): BackendError => toBackendError(unwrapServerError(error), "read")

const hasMethod = (client: unknown, method: string): boolean =>
  typeof (Object(client) as { readonly [name: string]: unknown })[method] === "function"

export const invalidArgument = (message: string): BackendError =>
  invalidArgumentError(`PostgresBackend.transactWith: ${message}`)

/** Runs a statement and returns the single text value that it selects. */
export const queryText = (client: UserClient, text: string): Effect.Effect<string, BackendError> =>
  Effect.flatMap(queryRows(client, text), (rows) => {
    const value: unknown = rows[0]?.[0]
    return typeof value === "string"
      ? Effect.succeed(value)
      : Effect.fail(invalidArgument(`expected the pg client to return rows, but got ${formatValue(rows)}`))
  })

type Rows = ReadonlyArray<ReadonlyArray<unknown>>

const queryRows = (client: UserClient, text: string): Effect.Effect<Rows, BackendError> => {
  if (hasMethod(client, "unsafe")) {
    return Effect.mapError((client as SqlClient).unsafe(text).valuesUnprepared, toQueryError)
  }
  if (hasMethod(client, "query")) {
    return Effect.tryPromise({
      try: () => (client as UserPgClient).query({ text, rowMode: "array" }).then(({ rows }) => rows),
      catch: toQueryError
    })
  }
  return Effect.fail(invalidArgument(`expected a pg client or an SqlClient, but got ${formatValue(client)}`))
}
