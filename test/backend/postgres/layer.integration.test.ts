/** Building a PostgreSQL layer: the conditions that prevent it, and their error messages. */
import { assert, describe, it } from "@effect/vitest"
import { Config, ConfigProvider, Effect, Layer } from "effect"
import { PostgresBackend, Tenant, Transaction } from "effect-dgen"
import { types } from "pg"
import { toSettings } from "../../../src/internal/backend/postgres/connections/settings.ts"
import { make } from "../../../src/internal/backend/postgres/driver/layer.ts"
import { FORMAT_VERSION } from "../../../src/internal/backend/shared/format.ts"
import { deadPort } from "../../support/deadPort.ts"
import { freshSchema, server, uniqueName, urlOfDatabase } from "./support.ts"

const UNPRIVILEGED_ROLE = uniqueName("unprivileged")
const READER_ROLE = uniqueName("reader")
const APP_ROLE = uniqueName("app")

const buildFailure = (options: PostgresBackend.Options) =>
  Effect.map(
    Effect.flip(Effect.scoped(Layer.build(PostgresBackend.layer(options)))),
    ({ reason }) => [reason._tag, reason.message] as const
  )

const run = (text: string) => Effect.promise(() => server.run(text))

const testBuildFailure = (
  title: string,
  tag: string,
  expectedText: string,
  options: () => PostgresBackend.Options,
  before: (schema: string) => Effect.Effect<unknown> = () => Effect.void
) =>
  it.live(title, () =>
    Effect.gen(function*() {
      const resolved = options()
      yield* before(resolved.schema ?? "")
      const [found, message] = yield* buildFailure(resolved)
      assert.strictEqual(found, tag, message)
      assert.include(message, expectedText)
    }))

const DEAD_PORT = await deadPort()

describe("PostgresBackend.layer", () => {
  const { url } = server
  testBuildFailure(
    "the PostgreSQL layer fails with Unavailable when no server is listening",
    "Unavailable",
    "ECONNREFUSED",
    () => ({
      url: `postgres://127.0.0.1:${DEAD_PORT}/x`,
      connectTimeout: "300 millis"
    })
  )
  testBuildFailure(
    "the PostgreSQL layer fails when the database does not exist",
    "InvalidArgument",
    "does not exist",
    () => ({ url: urlOfDatabase("nowhere") })
  )
  testBuildFailure(
    "the PostgreSQL layer rejects an invalid url",
    "InvalidArgument",
    "postgres://",
    () => ({ url: "localhost" })
  )
  testBuildFailure(
    "the PostgreSQL layer rejects a reserved schema name",
    "InvalidArgument",
    "schema",
    () => ({ url, schema: "pg_mine" })
  )
  testBuildFailure(
    "the PostgreSQL layer rejects a schema name that contains a dollar quote",
    "InvalidArgument",
    "schema must",
    () => ({ url, schema: "a$$b" })
  )
  testBuildFailure(
    "the PostgreSQL layer rejects a maxConnections that is too low",
    "InvalidArgument",
    "maxConnections",
    () => ({ url, maxConnections: 1 })
  )
  testBuildFailure(
    "the PostgreSQL layer rejects a connectTimeout of zero",
    "InvalidArgument",
    "connectTimeout",
    () => ({ url, connectTimeout: "0 millis" })
  )
  testBuildFailure(
    "the PostgreSQL layer fails when there is no store and migrate is false",
    "InvalidArgument",
    "migrate is false",
    () => ({
      url,
      schema: freshSchema(),
      migrate: false
    })
  )
  for (const format of [FORMAT_VERSION - 1, FORMAT_VERSION + 1]) {
    it.live(`a PostgreSQL store of format version ${format} is rejected and not modified`, () =>
      Effect.gen(function*() {
        const schema = freshSchema()
        yield* run(
          `${
            PostgresBackend.sql(schema)
          } DROP FUNCTION ${schema}.changes_since; UPDATE ${schema}.meta SET format = ${format}`
        )
        const contents = run(
          `SELECT m.*, (SELECT count(*) FROM pg_proc WHERE pronamespace = '${schema}'::regnamespace) FROM ${schema}.meta m`
        )
        const before = yield* contents
        assert.include(String(yield* Effect.exit(run(PostgresBackend.sql(schema)))), `has format version ${format},`)
        for (const migrate of [true, false]) {
          const [tag, message] = yield* buildFailure({ url, schema, migrate })
          assert.strictEqual(tag, "FormatMismatch")
          assert.include(message, `schema ${schema} has format version ${format}`)
        }
        assert.deepStrictEqual(yield* contents, before)
      }))
  }
  it.live("the PostgreSQL layer does not take over an application's table that has a name it needs", () =>
    Effect.gen(function*() {
      const schema = freshSchema()
      yield* run(`CREATE SCHEMA ${schema}; CREATE TABLE ${schema}.data (key bytea PRIMARY KEY, value bytea)`)
      const [, message] = yield* buildFailure({ url, schema })
      assert.include(message, "already exists")
      assert.deepStrictEqual(yield* run(`SELECT tablename FROM pg_tables WHERE schemaname = '${schema}'`), [
        { tablename: "data" }
      ])
    }))
  testBuildFailure(
    "the PostgreSQL layer rejects a schema name that contains the creation script's quote tag",
    "InvalidArgument",
    "schema must",
    () => ({ url, schema: "a$create$b" })
  )
  testBuildFailure(
    "the PostgreSQL layer fails when the role cannot create the schema",
    "InvalidArgument",
    "42501",
    () => ({ url: url.replace("postgres@", `${UNPRIVILEGED_ROLE}@`), schema: freshSchema() }),
    () => run(`CREATE ROLE ${UNPRIVILEGED_ROLE} LOGIN; REVOKE CREATE ON SCHEMA public FROM PUBLIC`)
  )
  testBuildFailure(
    "the PostgreSQL layer fails with ReadOnly when the role's transactions are read-only",
    "ReadOnly",
    "primary",
    () => ({ url: url.replace("postgres@", `${READER_ROLE}@`), schema: freshSchema() }),
    () =>
      run(
        `CREATE ROLE ${READER_ROLE} SUPERUSER LOGIN; ALTER ROLE ${READER_ROLE} SET default_transaction_read_only = on`
      )
  )
  testBuildFailure(
    "the PostgreSQL layer explains a store whose tables have no rows",
    "InvalidArgument",
    "schema-only dump",
    () => ({ url, schema: freshSchema() }),
    (schema) => run(`${PostgresBackend.sql(schema)} TRUNCATE ${schema}.meta`)
  )
  it.live("the PostgreSQL layer says what to install when the pg package is missing", () =>
    Effect.gen(function*() {
      const missing = Object.assign(new Error("Cannot find package 'pg' imported from here"), {
        code: "ERR_MODULE_NOT_FOUND"
      })
      const settings = toSettings<never>({ url })
      const { reason } = yield* Effect.flip(Effect.scoped(make(settings, () => Promise.reject(missing))))
      assert.strictEqual(reason._tag, "ClientMissing")
      assert.include(reason.message, "npm install pg")
    }))
  it.live("concurrent layers create one store, even if the schema name needs quoting", () =>
    Effect.gen(function*() {
      const schema = "My \"own\" store; it's"
      const store = Layer.fresh(PostgresBackend.layer({ url, schema }))
      yield* Effect.forEach(Array.from({ length: 5 }), () => Effect.scoped(Layer.build(store)), {
        concurrency: "unbounded"
      })
      const set = Tenant.transact(Transaction.set(["a"], Uint8Array.of(1)))
      yield* Effect.provide(set, Layer.provide(Tenant.layer(["t"]), store))
    }))
  it.live("a role with only usage privileges and unusual session defaults can use an existing store", () =>
    Effect.gen(function*() {
      const schema = freshSchema()
      yield* run(PostgresBackend.sql(schema))
      yield* run(
        `CREATE ROLE ${APP_ROLE} LOGIN; GRANT USAGE ON SCHEMA ${schema} TO ${APP_ROLE}; ` +
          `GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA ${schema} TO ${APP_ROLE}; ` +
          `GRANT ALL ON ALL SEQUENCES IN SCHEMA ${schema} TO ${APP_ROLE}; ` +
          `ALTER ROLE ${APP_ROLE} SET default_transaction_isolation = 'serializable'; ALTER ROLE ${APP_ROLE} SET bytea_output = 'escape'; ` +
          `ALTER ROLE ${APP_ROLE} SET synchronous_commit = off; ALTER ROLE ${APP_ROLE} SET standard_conforming_strings = on`
      )
      const store = PostgresBackend.layer({ url: url.replace("postgres@", `${APP_ROLE}@`), schema, migrate: false })
      const written = Uint8Array.from({ length: 256 }, (_, i) => i)
      const read = Effect.andThen(
        Tenant.transact(Transaction.set(["a"], written)),
        Tenant.transact(Transaction.get(["a"]))
      )
      const found = yield* Effect.provide(read, Layer.provide(Tenant.layer(["t"]), store))
      assert.deepStrictEqual(found, written)
    }))
  it.live("a transaction commits once when the application configures pg to parse bigint as number", () =>
    Effect.gen(function*() {
      // Parse bigint and bigint[] like int and int[], as pg's `parseInt8` option does.
      for (const [type, like] of [[20, 23], [1016, 1007]] as ReadonlyArray<readonly [number, number]>) {
        const before = types.getTypeParser(type)
        types.setTypeParser(type, types.getTypeParser(like))
        yield* Effect.addFinalizer(() => Effect.sync(() => types.setTypeParser(type, before)))
      }
      const found = yield* Effect.provide(
        Effect.andThen(Tenant.transact(Transaction.add(["n"], 1)), Tenant.transact(Transaction.get(["n"]))),
        Layer.provide(Tenant.layer(["t"]), PostgresBackend.layer({ url, schema: freshSchema() }))
      )
      assert.strictEqual(found?.[0], 1)
    }))
  it.live("a PostgreSQL layer deletes its commit markers when it closes", () =>
    Effect.gen(function*() {
      const schema = freshSchema()
      const commitMarkers = Effect.map(
        run(`SELECT count(*)::int AS count FROM ${schema}.data WHERE position('commit'::bytea IN key) > 0`),
        ([{ count }]) => count as number
      )
      yield* Effect.gen(function*() {
        yield* Tenant.transact(Transaction.set(["a"], Uint8Array.of(1)))
        assert.isAbove(yield* commitMarkers, 0)
      }).pipe(Effect.provide(Layer.provide(Tenant.layer(["t"]), PostgresBackend.layer({ url, schema }))))
      assert.strictEqual(yield* commitMarkers, 0)
    }))
  it.live("the PostgreSQL backend works in LATIN1 and SQL_ASCII databases", () =>
    Effect.gen(function*() {
      for (const encoding of ["LATIN1", "SQL_ASCII"]) {
        const name = uniqueName(encoding.toLowerCase())
        yield* run(`CREATE DATABASE ${name} ENCODING '${encoding}' TEMPLATE template0 LC_COLLATE 'C' LC_CTYPE 'C'`)
        const store = Layer.provide(
          Tenant.layer(["tänant"]),
          PostgresBackend.layer({ url: urlOfDatabase(name) })
        )
        const value = new TextEncoder().encode("価値")
        const written = Effect.andThen(
          Tenant.transact(Transaction.set(["κλειδί"], value)),
          Tenant.transact(Transaction.get(["κλειδί"]))
        )
        assert.deepStrictEqual(yield* Effect.provide(written, store), value)
      }
    }))
  for (
    const [tag, code, expectedText] of [
      ["DiskFull", "53100", "Free some space"],
      ["ReadOnly", "25006", "primary"],
      ["InvalidArgument", "42501", "ALL on its tables"]
    ] as const
  ) {
    it.live(`a commit that fails with SQLSTATE ${code} says what to do`, () =>
      Effect.gen(function*() {
        const schema = freshSchema()
        const write = Tenant.transact(Transaction.set(["a"], Uint8Array.of(1)))
        yield* Effect.gen(function*() {
          yield* write
          yield* run(
            `CREATE FUNCTION ${schema}.fail() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN RAISE EXCEPTION 'refused' ` +
              `USING ERRCODE = '${code}'; END $$; ` +
              `CREATE TRIGGER fail BEFORE INSERT OR UPDATE ON ${schema}.data EXECUTE FUNCTION ${schema}.fail()`
          )
          const error = yield* Effect.flip(write)
          assert.strictEqual(error.reason._tag, tag)
          assert.include(error.message, expectedText)
          yield* run(`DROP TRIGGER fail ON ${schema}.data`)
          yield* write
        }).pipe(Effect.provide(Layer.provide(Tenant.layer(["t"]), PostgresBackend.layer({ url, schema }))))
      }))
  }
})

describe("PostgresBackend.layerConfig", () => {
  it.live("PostgresBackend.layerConfig connects to a redacted URL and uses the configured schema", () =>
    Effect.gen(function*() {
      const options = { url: server.url, schema: freshSchema() }
      const backend = PostgresBackend.layerConfig({
        url: Config.Redacted("url"),
        schema: Config.String("schema"),
        listen: { url: Config.Redacted("url") }
      }).pipe(Layer.provide(ConfigProvider.layer(ConfigProvider.fromUnknown(options))))
      yield* Tenant.transact(Transaction.set(["k"], Uint8Array.of(1))).pipe(
        Effect.provide(Tenant.layer(["config"]).pipe(Layer.provide(backend)))
      )
      const value = yield* Tenant.transact(Transaction.get(["k"])).pipe(
        Effect.provide(Tenant.layer(["config"]).pipe(Layer.provide(PostgresBackend.layer(options))))
      )
      assert.deepStrictEqual(value, Uint8Array.of(1))
    }))
})
