/** The PostgreSQL store of each released format (rule U2), with the fixture's routines and after their replacement. */
import { assert, it } from "@effect/vitest"
import { Effect } from "effect"
import { PostgresBackend, Tenant, Transaction } from "effect-dgen"
import { run, server } from "../../backend/postgres/support.ts"
import { client, ISOLATION_LEVELS } from "../../store/userTransaction/userClient.ts"
import { finish, withAdvice } from "./finish.ts"
import { FIXTURES, read } from "./fixtures.ts"
import { expand, SCHEMA } from "./sql.ts"

const readHotKeys = Tenant.transact(Effect.all([Transaction.get(["hot"]), Transaction.get(["cleared"])])).pipe(
  Effect.map(([hot, cleared]) => [hot?.[0], cleared])
)

/** The hot value is 200, and a pending commit adds 1. The routines of `transactWith` exchange JSON, which no signature shows. */
const useHotKeys = Effect.gen(function*() {
  assert.deepStrictEqual(yield* readHotKeys, [201, undefined])
  const user = yield* client
  for (const level of ISOLATION_LEVELS) {
    const increment = Effect.flatMap(
      Transaction.get(["hot"]),
      (hot) => Transaction.set(["hot"], Uint8Array.of(hot![0]! + 1))
    )
    yield* user.run(`BEGIN ISOLATION LEVEL ${level}`)
    yield* Effect.andThen(PostgresBackend.transactWith(user.pg, increment), user.run("COMMIT"))
  }
  assert.deepStrictEqual(yield* readHotKeys, [201 + ISOLATION_LEVELS.length, undefined])
}).pipe(Effect.scoped, Effect.provide(Tenant.layer(["postgres"])))

for (const fixture of FIXTURES) {
  for (const routines of ["its own", "the current"]) {
    it.live(`a new process finishes the work in a PostgreSQL store of the fixture ${fixture}, with ${routines} routines`, () =>
      Effect.gen(function*() {
        yield* run(`DROP SCHEMA IF EXISTS ${SCHEMA} CASCADE`)
        yield* run(read("postgresSchema.sql", fixture))
        yield* run(expand(read("postgresRows.sql", fixture), "'\\x"))
        for (const table of ["hot_values", "long_keys", "pending_commits"]) {
          assert.isNotEmpty(yield* run(`SELECT FROM ${SCHEMA}.${table}`), table)
        }
        if (routines === "the current") yield* run(PostgresBackend.sql(SCHEMA))
        const store = PostgresBackend.layer({ url: server.url, schema: SCHEMA, migrate: false })
        yield* finish(store, Effect.void)
        yield* withAdvice(Effect.provide(useHotKeys, store))
      }))
  }
}
