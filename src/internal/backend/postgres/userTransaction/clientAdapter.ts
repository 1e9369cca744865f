/**
 * Clients of users' own that have a transaction open: how one is asked for the one value of a statement. Nothing is imported
 * from their packages; a client is known by what it can do.
 */
import * as Effect from "effect/Effect"
import { BackendError, InvalidArgument } from "../../../../BackendError.ts"
import { formatValue } from "../../../diagnostics/formatValue.ts"
import { toBackendError } from "../errors.ts"

/** A client of `pg`. */
interface UserPgClient {
  readonly query: (
    query: { readonly text: string; readonly rowMode: "array" }
  ) => Promise<{ readonly rows: ReadonlyArray<ReadonlyArray<unknown>> }>
}

/** Effect's `SqlClient`: what its statements run on is in the context of the fiber. */
interface SqlClient {
  readonly unsafe: (
    text: string
  ) => { readonly valuesUnprepared: Effect.Effect<ReadonlyArray<ReadonlyArray<unknown>>, object> }
}

export type UserClient = UserPgClient | SqlClient

/** Errors of the server are found within those of clients. */
const MAX_CAUSE_DEPTH = 5

/** What the server said, where a client wrapped it. */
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

const invalidArgument = (message: string): BackendError =>
  new BackendError({ reason: new InvalidArgument({ message: `PostgresBackend.transactWith: ${message}` }) })

/** The text that a statement selects. */
export const queryText = (client: UserClient, text: string): Effect.Effect<string, BackendError> =>
  Effect.flatMap(queryRows(client, text), (rows) => {
    const value: unknown = rows[0]?.[0]
    return typeof value === "string"
      ? Effect.succeed(value)
      : Effect.fail(invalidArgument(`a client of pg answers with rows, not with ${formatValue(rows)}`))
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
  return Effect.fail(invalidArgument(`a client of pg, or an SqlClient, is needed, not ${formatValue(client)}`))
}
