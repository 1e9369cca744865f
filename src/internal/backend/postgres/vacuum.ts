/**
 * Manual VACUUM of the store's tables, for applications that do not want to wait for autovacuum. Each table is vacuumed
 * by a separate statement. VACUUM can take arbitrarily long, so it uses a dedicated connection without a query timeout.
 */
import * as Effect from "effect/Effect"
import type { BackendError } from "../../../BackendError.ts"
import { toBackendError } from "./errors.ts"
import * as Literals from "./literals.ts"
import { importPg, load, type PgConfig } from "./pgModule.ts"

const TABLES = ["data", "long_keys", "conflict_log"]

/** Vacuums the store's tables in a schema. */
export const vacuum = (config: PgConfig, schema: string): Effect.Effect<void, BackendError> =>
  Effect.flatMap(load(importPg), (pg) =>
    Effect.acquireUseRelease(
      Effect.tryPromise({
        try: async () => {
          const client = new pg.Client(config)
          // A connection error also rejects the running query, which reports it.
          client.on("error", () => {})
          await client.connect()
          return client
        },
        catch: (cause) => toBackendError(cause, "connect")
      }),
      (client) =>
        Effect.forEach(TABLES, (table) =>
          Effect.tryPromise({
            try: () => client.query(`VACUUM ${Literals.identifier(schema)}.${table}`),
            catch: (cause) => toBackendError(cause, "read")
          }), { discard: true }),
      (client) => Effect.promise(() => client.end().catch(() => {}))
    ))
