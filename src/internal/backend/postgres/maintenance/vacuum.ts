/**
 * Manual VACUUM of the store's tables, for applications that do not want to wait for autovacuum. Each table is vacuumed
 * by a separate statement. VACUUM can take arbitrarily long, so it uses a dedicated connection without a query timeout.
 */
import * as Effect from "effect/Effect"
import type { BackendError } from "../../../../BackendError.ts"
import { makeDriverLog } from "../../shared/driverLog.ts"
import { backendError } from "../../shared/errors.ts"
import { invalidArgumentError, toBackendError } from "../common/errors.ts"
import { Connector, retryWhileStarting } from "../connections/connector.ts"
import { importPg, load } from "../connections/pgModule.ts"
import type { PostgresSettings } from "../connections/settings.ts"
import { openStore, requirePrimary } from "../opening/openChecks.ts"
import * as Literals from "../sql/literals.ts"

const TABLES = ["data", "hot_keys", "hot_values", "long_keys", "conflict_log", "staged_writes", "pending_commits"]

/** Finds the tables that VACUUM would skip with only a warning. `MAINTAIN` exists since PostgreSQL 17. */
const SKIPPED_TABLES = `SELECT c.relname FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace, pg_database d
  WHERE n.nspname = $1 AND c.relname = ANY ('{${TABLES}}') AND d.datname = current_database()
    AND NOT pg_has_role(c.relowner, 'USAGE') AND NOT pg_has_role(d.datdba, 'USAGE')
    AND CASE WHEN current_setting('server_version_num')::int < 170000 THEN true
      ELSE NOT has_table_privilege(c.oid, 'MAINTAIN') END`

/** Vacuums the store's tables in a schema. */
export const vacuum = Effect.fnUntraced(function*<R>(
  { connectTimeoutMillis: timeoutMillis, connection: target, readOnly, schema }: PostgresSettings<R>
): Effect.fn.Return<void, BackendError, R> {
  if (readOnly) {
    return yield* backendError("ReadOnly", "PostgresBackend.vacuum changes the tables. Remove the option readOnly")
  }
  const pg = yield* load(importPg)
  const log = yield* makeDriverLog("PostgresBackend")
  const connector = new Connector({ pg, target, timeoutMillis, context: yield* Effect.context<R>(), log })
  yield* Effect.tryPromise({
    try: async (signal) => {
      const connection = await retryWhileStarting(timeoutMillis, () =>
        connector.connect(async (candidate) => {
          await requirePrimary(candidate)
          await openStore(candidate, { schema, migrate: false, readOnly: true })
        }, signal))
      signal.addEventListener("abort", () => {
        void connection.end()
      })
      connection.timeoutSeconds = Infinity
      try {
        const skipped = await connection.execute([{ text: SKIPPED_TABLES, values: [schema] }])
        if (skipped.length > 0) {
          throw invalidArgumentError(`the role may not vacuum the tables in schema ${schema}. Connect as their owner`)
        }
        for (const table of TABLES) await connection.query(`VACUUM ${Literals.identifier(schema)}.${table}`)
      } finally {
        await connection.end()
      }
    },
    catch: (cause) => toBackendError(cause, "read")
  })
})
