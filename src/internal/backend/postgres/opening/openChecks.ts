/**
 * Checks that run before a store is used: the PostgreSQL version, that the PostgreSQL server is a primary, and the
 * store's format version. A missing store is created. In an existing store, only outdated routines are replaced.
 */
import * as Context from "effect/Context"
import { formatThrownMessage } from "../../../base/diagnostics/formatError.ts"
import { quoteArgument } from "../../../base/diagnostics/sanitize.ts"
import { VERSION } from "../../../base/platform/version.ts"
import type { DriverLog } from "../../shared/driverLog.ts"
import { backendError } from "../../shared/errors.ts"
import { FORMAT_VERSION, formatMismatch } from "../../shared/format.ts"
import { rejectOption } from "../common/errors.ts"
import type { Connection } from "../connections/connection.ts"
import type { PostgresSettings } from "../connections/settings.ts"
import { IS_SET_READ_ONLY_SQL } from "../sql/incarnationFunctions.ts"
import * as Literals from "../sql/literals.ts"
import {
  creationScript,
  LIMIT_LOCK_WAITS,
  outdatedRevisionSql,
  replacementScript,
  ROUTINES_REVISION,
  storeExistsSql
} from "./schema.ts"

/** PostgreSQL 14, in the format of `server_version_num`. */
const MIN_SERVER_VERSION = 140_000

/** Refuses a standby, and a server that is configured as read-only. */
export const requirePrimary = async (connection: Connection): Promise<void> => {
  const [row] = await connection.query(`SELECT pg_is_in_recovery(), ${IS_SET_READ_ONLY_SQL}`)
  const [isStandby, isSetReadOnly] = row!
  if (isStandby !== "t" && isSetReadOnly !== "t") return
  const problem = isStandby === "t" ? "the server is a read-only standby" : "default_transaction_read_only is on"
  throw backendError("ReadOnly", `PostgresBackend.layer: ${problem}. Connect to a writable primary`)
}

/** Refuses an outdated PostgreSQL server. Returns whether the schema contains a store. */
const checkServer = async (connection: Connection, schema: string): Promise<boolean> => {
  const [row] = await connection.query(
    `SELECT current_setting('server_version_num')::int, current_setting('server_version'), ${storeExistsSql(schema)}`
  )
  const [versionNumber, version, exists] = row!
  if (Number(versionNumber) < MIN_SERVER_VERSION) {
    return rejectOption(`the server runs PostgreSQL ${version}, but version 14 or newer is required`)
  }
  return exists === "t"
}

const scriptCommand = (schema: string): string =>
  `npx effect-dgen sql --schema=${quoteArgument(schema)} | psql -v ON_ERROR_STOP=1 OWNER_URL`

const readStoreId = async (connection: Connection, schema: string, mustWrite: boolean): Promise<string> => {
  const meta = `${Literals.identifier(schema)}.meta`
  const data = Literals.text(`${Literals.identifier(schema)}.data`)
  const mayWrite = `has_table_privilege(to_regclass(${data}), 'INSERT, UPDATE, DELETE')`
  const routine = Literals.text(`${Literals.identifier(schema)}.open_incarnation`)
  const isRenamed = `(SELECT strpos(prosrc, ${
    Literals.text(meta)
  }) = 0 FROM pg_proc WHERE oid = to_regproc(${routine}))`
  const [row, other] = await connection.query(`SELECT format, store::text, ${mayWrite}, ${isRenamed} FROM ${meta}`)
  if (row === undefined) {
    return rejectOption(
      `the table "meta" in schema ${schema} is empty, as after a schema-only dump, a TRUNCATE or an unfinished restore. ` +
        "Restore the store's rows, or use a new schema for an empty store"
    )
  }
  // The id selects the advisory locks, so processes that chose different rows would not exclude each other.
  if (other !== undefined) {
    return rejectOption(
      `the table "meta" in schema ${schema} has several rows, because a store was restored or replicated into another. ` +
        "Restore or replicate the store again into empty tables, such as those that pg_dump --schema-only creates"
    )
  }
  const [formatText, storeId, hasWritePrivilege, wasRenamed] = row
  const format = Number(formatText)
  if (format !== FORMAT_VERSION) throw formatMismatch(`The store in schema ${schema}`, format)
  // The bodies of the routines name their schema. A restored backup under the former name has the same id, so no other
  // check would keep them from reading and writing it.
  if (wasRenamed === "t") {
    return rejectOption(
      `the schema ${schema} was renamed, and its routines still use the former name. To replace them, run this, ` +
        `where OWNER_URL connects to the primary as their owner: ${scriptCommand(schema)}`
    )
  }
  if (!mustWrite || hasWritePrivilege !== "f") return storeId!
  throw backendError(
    "ReadOnly",
    `PostgresBackend.layer: the role may only read the store in schema ${schema}. To write, grant the role ALL on ` +
      "the schema's tables and sequence. To only read, set the option readOnly"
  )
}

/** Checks the store in a schema and returns its id. Creates a missing store if `migrate` is true. */
export const openStore = async (
  connection: Connection,
  { migrate, readOnly, schema }: Pick<PostgresSettings, "migrate" | "readOnly" | "schema">
): Promise<string> => {
  const exists = await checkServer(connection, schema)
  if (!readOnly) await requirePrimary(connection)
  if (!exists) {
    if (!migrate) {
      return rejectOption(
        `there is no store in schema ${schema}, and migrate is false. Correct the schema name, or run the output of ` +
          "npx effect-dgen sql as a role that can create tables"
      )
    }
    // Under another isolation level the script would not see a store that was created while it waited for its lock.
    await connection.query("BEGIN ISOLATION LEVEL READ COMMITTED", creationScript(schema), "COMMIT")
  }
  return readStoreId(connection, schema, !readOnly)
}

/** The CLI turns this off. It may create a store, but an operator's release must not change the application's routines. */
export const MayReplaceRoutines = Context.Reference("effect-dgen/MayReplaceRoutines", { defaultValue: () => true })

/**
 * Replaces the store's routines if they are older than this library's, or else warns. It never fails, because the
 * library works with every revision. The connection may be lost afterwards.
 */
export const updateRoutines = async (connection: Connection, schema: string, mayReplace: boolean, log: DriverLog) => {
  const readOutdated = () => connection.query(outdatedRevisionSql(schema)).then(([row]) => row?.[0])
  let revision = await readOutdated().catch((cause) => log.warn("could not read the revision of the routines", cause))
  let reason = "it may not replace them"
  if (revision !== undefined && mayReplace) {
    try {
      // The commit does not wait for a standby. If it is lost, so is its revision, and the next layer repeats it.
      const settings = [LIMIT_LOCK_WAITS, "SET LOCAL synchronous_commit = local"]
      await connection.query("BEGIN ISOLATION LEVEL READ COMMITTED", ...settings, replacementScript(schema), "COMMIT")
      return
    } catch (cause) {
      reason = `it could not replace them (${formatThrownMessage(cause)})`
      // Another process may have replaced them while this one waited.
      connection.needsRollback = true
      revision = await readOutdated().catch(() => revision)
    }
  }
  if (revision === undefined) return
  log.warn(
    `the routines in schema ${schema} have revision ${revision}, and effect-dgen ${VERSION} has revision ` +
      `${ROUTINES_REVISION}. The layer continues with them, because ${reason}. To replace them, run this with that ` +
      "release installed, where OWNER_URL connects to the primary as their owner",
    scriptCommand(schema)
  )
}
