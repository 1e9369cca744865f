/**
 * What is checked before a store is used: the server's version and role, and the store's format. A missing store is created; an
 * existing one is never altered.
 */
import { BackendError, InvalidArgument, ReadOnly } from "../../../BackendError.ts"
import { MAX_CANDIDATES, closestNames, formatSuggestion } from "../../diagnostics/closestNames.ts"
import { FORMAT_VERSION, formatMismatch } from "../shared/format.ts"
import type { Connection } from "./connection.ts"
import * as Literals from "./literals.ts"
import { creationScript, storeExistsSql } from "./schema.ts"

/** PostgreSQL 14, as `server_version_num` has it. */
const MIN_SERVER_VERSION = 140_000

const throwInvalidArgument = (message: string): never => {
  throw new BackendError({ reason: new InvalidArgument({ message: `PostgresBackend.layer: ${message}` }) })
}

/** Rejects a server that cannot hold a store, and tells whether the schema has one. */
const checkServer = async (connection: Connection, schema: string): Promise<boolean> => {
  const [rows] = await connection.query(
    "SELECT current_setting('server_version_num')::int, current_setting('server_version'), pg_is_in_recovery(), " +
      storeExistsSql(schema)
  )
  const [versionNumber, version, isStandby, exists] = rows![0] as [number, string, boolean, boolean]
  if (versionNumber < MIN_SERVER_VERSION) return throwInvalidArgument(`the server is PostgreSQL ${version}: 14 or newer is needed`)
  if (!isStandby) return exists
  throw new BackendError({
    reason: new ReadOnly({
      message: "PostgresBackend.layer: the server is a standby, which only reads: connect to its primary"
    })
  })
}

const readStoreId = async (connection: Connection, schema: string): Promise<string> => {
  const [rows] = await connection.query(`SELECT format, store::text FROM ${Literals.identifier(schema)}.meta`)
  const row = rows![0] as [number, string] | undefined
  if (row === undefined) {
    return throwInvalidArgument(`the schema ${schema} has a table "meta" that is not this library's: name another`)
  }
  const [format, id] = row
  if (format !== FORMAT_VERSION) throw formatMismatch(`The store in schema ${schema}`, format)
  return id
}

/** The schemas of the database that hold a store, closest to `schema` first. */
const closestStores = async (connection: Connection, schema: string): Promise<ReadonlyArray<string>> => {
  const [rows] = await connection.query(
    "SELECT n.nspname::text FROM pg_attribute a JOIN pg_class c ON c.oid = a.attrelid " +
      "JOIN pg_namespace n ON n.oid = c.relnamespace " +
      `WHERE c.relname = 'meta' AND a.attname = 'store' ORDER BY 1 LIMIT ${MAX_CANDIDATES}`
  )
  return closestNames(schema, rows!.map(([name]) => name as string))
}

/** Checks the store of a schema, creating it if it is missing and `mayCreate`. Resolves to the store's id. */
export const openStore = async (connection: Connection, schema: string, mayCreate: boolean): Promise<string> => {
  if (!await checkServer(connection, schema)) {
    if (!mayCreate) {
      return throwInvalidArgument(
        `there is no store in schema ${schema}, and migrate is false: correct the name, or run what npx effect-dgen sql ` +
          `prints, as a role that may make tables${formatSuggestion(await closestStores(connection, schema))}`
      )
    }
    // Under another isolation level the script would not see a store that was created while it waited for its lock.
    await connection.query(`BEGIN ISOLATION LEVEL READ COMMITTED; ${creationScript(schema)}; COMMIT`)
  }
  return readStoreId(connection, schema)
}
