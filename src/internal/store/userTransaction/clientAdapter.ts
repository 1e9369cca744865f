/**
 * Evaluates a SQL expression on the application's own database client, inside its open transaction. `transactWith`
 * sends its statements this way, so that they commit with the application's. Clients are recognised by their methods,
 * so nothing is imported from their packages.
 */
import * as Effect from "effect/Effect"
import * as Predicate from "effect/Predicate"
import { type BackendError, InvalidArgument } from "../../../BackendError.ts"
import {
  invalidArgumentError,
  isMissingObject,
  toBackendError,
  toServerError
} from "../../backend/postgres/common/errors.ts"
import { backendError } from "../../backend/shared/errors.ts"
import { formatArgument } from "../../base/diagnostics/formatValue.ts"
import { rejection } from "../transaction/failures/failures.ts"

/**
 * Connects `transactWith` to the transaction of any database library. The docs have adapters for Drizzle, Kysely, Knex
 * and Prisma.
 *
 * @since 0.1.0
 * @category models
 */
export interface ClientAdapter {
  /**
   * Runs one SQL statement in the open transaction and returns its rows, as objects or as arrays. The statement returns
   * one row with one text column.
   *
   * `text` has the placeholders `$1`, `$2` and so on, once each and in that order. Pass `values` as their bound
   * parameters. They contain keys and payloads, including `Redacted` ones, so do not log them or put them in the text.
   */
  readonly queryRows: (text: string, values: Array<string>) => PromiseLike<ReadonlyArray<unknown>>
}

/** A `pg` client. */
interface UserPgClient {
  readonly query: (
    query: { readonly text: string; readonly values: Array<string>; readonly rowMode: "array" }
  ) => Promise<{ readonly rows: ReadonlyArray<ReadonlyArray<unknown>> }>
}

/** Effect's `SqlClient`. It takes the connection for each statement from the fiber's context. */
interface SqlClient {
  readonly unsafe: (
    text: string,
    values: ReadonlyArray<string>
  ) => { readonly valuesUnprepared: Effect.Effect<ReadonlyArray<ReadonlyArray<unknown>>, object> }
}

/**
 * A client with an open transaction: a `pg` client (standalone or checked out from a pool, but not the pool itself),
 * an Effect `SqlClient` for PostgreSQL inside its `withTransaction`, or a `ClientAdapter` for any other library.
 *
 * @since 0.1.0
 * @category models
 */
export type UserClient = UserPgClient | SqlClient | ClientAdapter

/** Maximum depth to which nested causes are searched for a PostgreSQL error. */
const MAX_CAUSE_DEPTH = 5

/**
 * Returns the PostgreSQL error that a client error wraps, or else its innermost error. The message of a wrapper can list
 * the statement's parameters, as Drizzle's does.
 */
export const unwrapServerError = (error: unknown): unknown => {
  let innermost = error
  let current = error
  for (let depth = 0; depth < MAX_CAUSE_DEPTH && current !== undefined; depth++) {
    const fields: Readonly<Record<string, unknown>> = Object(current)
    const { cause, code, message, meta, originalCode, originalMessage, reason, severity } = fields
    if (typeof code === "string" && typeof severity === "string") return current
    // Prisma renames the fields of the errors that it knows, such as a conflict, and drops their severity.
    if (typeof originalCode === "string") return { code: originalCode, message: originalMessage, severity: "ERROR" }
    if (typeof message === "string") innermost = current
    // Prisma reports the error of its driver in `meta`.
    current = reason ?? cause ?? (Predicate.isObject(meta) ? meta.driverAdapterError : undefined)
  }
  return innermost
}

/** Returns the SQLSTATE of the PostgreSQL error that a client error wraps, or an empty string. */
export const sqlStateOf = (error: unknown): string => toServerError(unwrapServerError(error))?.code ?? ""

/** The SQLSTATE of a statement that follows a failed one in the same transaction. */
export const ABORTED = "25P02"

/** A serialization failure and a deadlock. */
export const CONFLICTS = ["40001", "40P01"]

/** Creates the error for a mistake in the calling code. It is no failure of the store, so it counts against that code. */
export const invalidArgument = (message: string, cause?: unknown): BackendError =>
  rejection(new InvalidArgument({ message: `PostgresBackend.transactWith: ${message}`, cause }))

/** Creates the error for a process or a database that is set up wrongly. */
export const misconfiguration = (message: string): BackendError =>
  invalidArgumentError(`PostgresBackend.transactWith: ${message}`)

export const differentStoreError = (): BackendError =>
  misconfiguration("the client is connected to a different store than the tenant. Check its database and schema")

export const abortedError = (cause: unknown): BackendError =>
  invalidArgument(
    "the transaction has already failed (25P02), because an earlier statement did. Roll it back. To go on after an " +
      "error, run that statement in a savepoint, such as a nested withTransaction",
    cause
  )

/** The SQLSTATE of a placeholder without a parameter. */
const UNDEFINED_PARAMETER = "42P02"

const toQueryError = (error: unknown): BackendError => {
  const cause = unwrapServerError(error)
  if (sqlStateOf(cause) === ABORTED) return abortedError(cause)
  if (CONFLICTS.includes(sqlStateOf(cause))) {
    const problem = `the SQL transaction conflicts with another (${sqlStateOf(cause)}). Roll back and retry`
    return backendError("Conflict", `PostgresBackend.transactWith: ${problem}`, { cause })
  }
  if (sqlStateOf(cause) === UNDEFINED_PARAMETER) {
    return invalidArgument("the adapter's queryRows must bind its second argument to the placeholders of the statement")
  }
  return isMissingObject(cause) ? differentStoreError() : toBackendError(cause, "read")
}

const hasMethod = (client: unknown, method: string): boolean =>
  typeof (Object(client) as { readonly [name: string]: unknown })[method] === "function"

const queryRows = (client: UserClient, text: string, values: Array<string>): Effect.Effect<unknown, BackendError> => {
  if (hasMethod(client, "queryRows")) {
    return Effect.tryPromise({ try: () => (client as ClientAdapter).queryRows(text, values), catch: toQueryError })
  }
  if (hasMethod(client, "unsafe")) {
    return Effect.mapError((client as SqlClient).unsafe(text, values).valuesUnprepared, toQueryError)
  }
  if (hasMethod(client, "query")) {
    return Effect.tryPromise({
      try: () => (client as UserPgClient).query({ text, values, rowMode: "array" }).then(({ rows }) => rows),
      catch: toQueryError
    })
  }
  return Effect.fail(
    invalidArgument(`expected a pg client, an SqlClient or a ClientAdapter, but got ${formatArgument(client)}`)
  )
}

/** Precedes the JSON text of a result, so that no type parser or plugin of the client converts it. */
const RESULT_PREFIX = "="

/** Evaluates an expression of type `json` with `values` as its parameters, and returns its parsed value. */
export const queryJson = (
  client: UserClient,
  expression: string,
  values: Array<string>
): Effect.Effect<unknown, BackendError> =>
  Effect.flatMap(
    queryRows(client, `SELECT pg_catalog.concat('${RESULT_PREFIX}', ${expression}) AS result`, values),
    (rows) => {
      const value: unknown = Array.isArray(rows) ? Object.values(Object(rows[0]))[0] : undefined
      return typeof value === "string" && value.startsWith(RESULT_PREFIX)
        ? Effect.succeed(JSON.parse(value.slice(RESULT_PREFIX.length)))
        : Effect.fail(invalidArgument("expected the client to return an array with one row of one text column"))
    }
  )
