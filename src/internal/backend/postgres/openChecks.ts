/**
 * Checks that run before a store is used: the PostgreSQL version, that the PostgreSQL server is a primary, and the
 * store's format version. A missing store is created. An existing store is never altered.
 */
import { BackendError, ReadOnly } from "../../../BackendError.ts"
import { closestNames, formatSuggestion, MAX_CANDIDATES } from "../../diagnostics/closestNames.ts"
import { FORMAT_VERSION, formatMismatch } from "../shared/format.ts"
import type { Connection } from "./connection.ts"
import { invalidArgumentError } from "./errors.ts"
import { IS_FENCED_SQL } from "./incarnationFunctions.ts"
import * as Literals from "./literals.ts"
import { creationScript, storeExistsSql } from "./schema.ts"

/** PostgreSQL 14, in the format of `server_version_num`. */
const MIN_SERVER_VERSION = 140_000

const throwInvalidArgument = (message: string): never => {
  throw invalidArgumentError(`PostgresBackend.layer: ${message}`)
}

/** Rejects an outdated PostgreSQL server, a standby or a read-only server. Returns whether the schema contains a store. */
const checkServer = async (connection: Connection, schema: string): Promise<boolean> => {
  const [row] = await connection.query(
    "SELECT current_setting('server_version_num')::int, current_setting('server_version'), " +
      `pg_is_in_recovery() OR ${IS_FENCED_SQL}, ${storeExistsSql(schema)}`
  )
  const [versionNumber, version, isReadOnly, exists] = row!
  if (Number(versionNumber) < MIN_SERVER_VERSION) {
    return throwInvalidArgument(`the server runs PostgreSQL ${version}, but version 14 or newer is required`)
  }
  if (isReadOnly === "f") return exists === "t"
  throw new BackendError({
    reason: new ReadOnly({
      message: "PostgresBackend.layer: the server is a standby or read-only. Connect to the primary"
    })
  })
}

const readStoreId = async (connection: Connection, schema: string): Promise<string> => {
  const [row] = await connection.query(`SELECT format, store::text FROM ${Literals.identifier(schema)}.meta`)
  if (row === undefined) {
    return throwInvalidArgument(
      `schema ${schema} has a table "meta" that effect-dgen did not create. Choose another schema`
    )
  }
  const format = Number(row[0])
  if (format !== FORMAT_VERSION) throw formatMismatch(`The store in schema ${schema}`, format)
  return row[1]!
}

/** Returns the names of the schemas that contain a store, the most similar to `schema` first. */
const closestStores = async (connection: Connection, schema: string): Promise<ReadonlyArray<string>> => {
  const rows = await connection.query(
    "SELECT n.nspname::text FROM pg_attribute a JOIN pg_class c ON c.oid = a.attrelid " +
      "JOIN pg_namespace n ON n.oid = c.relnamespace " +
      `WHERE c.relname = 'meta' AND a.attname = 'store' ORDER BY 1 LIMIT ${MAX_CANDIDATES}`
  )
  return closestNames(schema, rows.map(([name]) => name!))
}

/** Checks the store in a schema and returns its id. Creates a missing store if `mayCreate` is true. */
export const openStore = async (connection: Connection, schema: string, mayCreate: boolean): Promise<string> => {
  if (!await checkServer(connection, schema)) {
    if (!mayCreate) {
      return throwInvalidArgument(
        `there is no store in schema ${schema}, and migrate is false. Correct the schema name, or run the output of ` +
          `npx effect-dgen sql as a role that can create tables${
            formatSuggestion(await closestStores(connection, schema))
          }`
      )
    }
    // Under another isolation level the script would not see a store that was created while it waited for its lock.
    await connection.query("BEGIN ISOLATION LEVEL READ COMMITTED", creationScript(schema), "COMMIT")
  }
  return readStoreId(connection, schema)
}
