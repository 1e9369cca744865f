/** The adapters of the guide. `adapters.integration.test.ts` checks that the guide shows the same code. */
import { type SQL, sql as drizzleSql } from "drizzle-orm"
import type { PostgresBackend } from "effect-dgen"
import type { Knex } from "knex"
import { sql as kyselySql, type Transaction as KyselyTransaction } from "kysely"

export const fromDrizzle = (
  tx: { execute(query: SQL): PromiseLike<{ rows: Array<unknown> }> }
): PostgresBackend.ClientAdapter => ({
  queryRows: async (text) => (await tx.execute(drizzleSql.raw(text))).rows
})

export const fromKysely = <DB>(tx: KyselyTransaction<DB>): PostgresBackend.ClientAdapter => ({
  queryRows: async (text) => (await kyselySql.raw(text).execute(tx)).rows
})

export const fromKnex = (tx: Knex.Transaction): PostgresBackend.ClientAdapter => ({
  queryRows: async (text) => (await tx.raw<{ rows: Array<unknown> }>(text)).rows
})

export const fromPrisma = (
  tx: { $queryRawUnsafe<T>(text: string): PromiseLike<T> }
): PostgresBackend.ClientAdapter => ({
  queryRows: (text) => tx.$queryRawUnsafe<Array<unknown>>(text)
})
