/** The PostgreSQL store of each released format (rule U2). It runs the fixture's SQL functions, and not the current ones. */
import { assert, it } from "@effect/vitest"
import { Effect } from "effect"
import { PostgresBackend, Tenant, Transaction } from "effect-dgen"
import { run, server } from "../../backend/postgres/support.ts"
import { finish } from "./finish.ts"
import { FORMATS, read } from "./fixtures.ts"
import { expand, SCHEMA } from "./sql.ts"

/** The hot value is 200, and a pending commit adds 1. */
const readHotKeys = Tenant.transact(Effect.all([Transaction.get(["hot"]), Transaction.get(["cleared"])])).pipe(
  Effect.map(([hot, cleared]) => assert.deepStrictEqual([hot?.[0], cleared], [201, undefined])),
  Effect.provide(Tenant.layer(["postgres"]))
)

for (const format of FORMATS) {
  it.live(`a new process finishes the work in a PostgreSQL store of format ${format}`, () =>
    Effect.gen(function*() {
      yield* run(`DROP SCHEMA IF EXISTS ${SCHEMA} CASCADE`)
      yield* run(read("postgresSchema.sql", format))
      yield* run(expand(read("postgresRows.sql", format), "'\\x"))
      for (const table of ["hot_values", "long_keys", "pending_commits"]) {
        assert.isNotEmpty(yield* run(`SELECT FROM ${SCHEMA}.${table}`), table)
      }
      yield* finish(PostgresBackend.layer({ url: server.url, schema: SCHEMA }), readHotKeys)
    }))
}
