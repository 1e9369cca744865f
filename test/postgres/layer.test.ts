// @module-tag slow
/** What keeps a layer from being built, and what is said of it. */
import { assert, describe, it } from "@effect/vitest"
import { Config, ConfigProvider, Effect, Layer } from "effect"
import { PostgresBackend, Tenant, Transaction } from "effect-dgen"
import { types } from "pg"
import { make } from "../../src/internal/backend/postgres/layer.ts"
import { FORMAT_VERSION } from "../../src/internal/backend/shared/format.ts"
import { freshSchema, server } from "./support.ts"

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

describe("PostgresBackend.layer", () => {
  const { url } = server
  testBuildFailure("without a server", "Unavailable", "ECONNREFUSED", () => ({
    url: "postgres://127.0.0.1:1/x",
    connectTimeout: "300 millis"
  }))
  testBuildFailure(
    "without the database",
    "InvalidArgument",
    "does not exist",
    () => ({ url: url.replace(/postgres$/, "nowhere") })
  )
  testBuildFailure("with a url that is none", "InvalidArgument", "postgres://", () => ({ url: "localhost" }))
  testBuildFailure("with a schema that is none", "InvalidArgument", "schema", () => ({ url, schema: "pg_mine" }))
  testBuildFailure(
    "with a schema that would end the text of a function",
    "InvalidArgument",
    "schema must",
    () => ({ url, schema: "a$$b" })
  )
  testBuildFailure("with too few connections", "InvalidArgument", "maxConnections", () => ({ url, maxConnections: 1 }))
  testBuildFailure(
    "with a timeout that is none",
    "InvalidArgument",
    "connectTimeout",
    () => ({ url, connectTimeout: "0 millis" })
  )
  testBuildFailure("that must not make tables", "InvalidArgument", "migrate is false", () => ({
    url,
    schema: freshSchema(),
    migrate: false
  }))
  for (const format of [FORMAT_VERSION - 1, FORMAT_VERSION + 1]) {
    it.live(`a PostgreSQL store of format version ${format} is rejected and not modified`, () =>
      Effect.gen(function*() {
        const schema = freshSchema()
        yield* run(
          `${PostgresBackend.sql(schema)} DROP FUNCTION ${schema}.changes_since; UPDATE ${schema}.meta SET format = ${format}`
        )
        const contents = run(
          `SELECT m.*, (SELECT count(*) FROM pg_proc WHERE pronamespace = '${schema}'::regnamespace) FROM ${schema}.meta m`
        )
        const before = yield* contents
        yield* run(PostgresBackend.sql(schema))
        for (const migrate of [true, false]) {
          const [tag, message] = yield* buildFailure({ url, schema, migrate })
          assert.strictEqual(tag, "FormatMismatch")
          assert.include(message, `schema ${schema} has format version ${format}`)
        }
        assert.deepStrictEqual(yield* contents, before)
      }))
  }
  it.live("a table of the user's that has the name of one of the store's is not taken over", () =>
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
    "with a schema that would end the creation script",
    "InvalidArgument",
    "schema must",
    () => ({ url, schema: "a$create$b" })
  )
  testBuildFailure(
    "as a role that may not make a schema",
    "InvalidArgument",
    "42501",
    () => ({ url: url.replace("postgres@", "nobody@"), schema: freshSchema() }),
    () => run("CREATE ROLE nobody LOGIN; REVOKE CREATE ON SCHEMA public FROM PUBLIC")
  )
  testBuildFailure(
    "where transactions only read",
    "ReadOnly",
    "primary",
    () => ({ url: url.replace("postgres@", "reader@"), schema: freshSchema() }),
    () => run("CREATE ROLE reader SUPERUSER LOGIN; ALTER ROLE reader SET default_transaction_read_only = on")
  )
  it.live("without the package: says what to install", () =>
    Effect.gen(function*() {
      const missing = Object.assign(new Error("Cannot find package 'pg' imported from here"), {
        code: "ERR_MODULE_NOT_FOUND"
      })
      const settings = {
        connection: {},
        listen: {},
        schema: "x",
        maxConnections: 3,
        connectTimeoutMillis: 1,
        migrate: true
      }
      const { reason } = yield* Effect.flip(Effect.scoped(make(settings, () => Promise.reject(missing))))
      assert.strictEqual(reason._tag, "ClientMissing")
      assert.include(reason.message, "npm install pg")
    }))
  it.live("makes a store once, whoever comes first, with a name that needs quotes", () =>
    Effect.gen(function*() {
      const schema = "My \"own\" store; it's"
      const store = Layer.fresh(PostgresBackend.layer({ url, schema }))
      yield* Effect.forEach(Array.from({ length: 5 }), () => Effect.scoped(Layer.build(store)), {
        concurrency: "unbounded"
      })
      const set = Tenant.transact(Transaction.set(["a"], Uint8Array.of(1)))
      yield* Effect.provide(set, Layer.provide(Tenant.layer(["t"]), store))
    }))
  it.live("uses a store that somebody else made, as a role that may only use it, under any defaults", () =>
    Effect.gen(function*() {
      const schema = freshSchema()
      yield* run(PostgresBackend.sql(schema))
      yield* run(
        `CREATE ROLE app LOGIN; GRANT USAGE ON SCHEMA ${schema} TO app; ` +
          `GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA ${schema} TO app; ` +
          `GRANT ALL ON ALL SEQUENCES IN SCHEMA ${schema} TO app; ` +
          "ALTER ROLE app SET default_transaction_isolation = 'serializable'; ALTER ROLE app SET bytea_output = 'escape'; " +
          "ALTER ROLE app SET synchronous_commit = off; ALTER ROLE app SET standard_conforming_strings = on"
      )
      const store = PostgresBackend.layer({ url: url.replace("postgres@", "app@"), schema, migrate: false })
      const written = Uint8Array.from({ length: 256 }, (_, i) => i)
      const read = Effect.andThen(
        Tenant.transact(Transaction.set(["a"], written)),
        Tenant.transact(Transaction.get(["a"]))
      )
      const found = yield* Effect.provide(read, Layer.provide(Tenant.layer(["t"]), store))
      assert.deepStrictEqual(found, written)
    }))
  it.live("commits once in a program that has pg make numbers of large integers", () =>
    Effect.gen(function*() {
      // bigint and its arrays like int and its arrays, as parseInt8 does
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
  it.live("leaves nothing of its own behind", () =>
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
  it.live("works in a database of any encoding", () =>
    Effect.gen(function*() {
      for (const encoding of ["LATIN1", "SQL_ASCII"]) {
        const name = `in_${encoding.toLowerCase()}`
        yield* run(`CREATE DATABASE ${name} ENCODING '${encoding}' TEMPLATE template0 LC_COLLATE 'C' LC_CTYPE 'C'`)
        const store = Layer.provide(
          Tenant.layer(["tänant"]),
          PostgresBackend.layer({ url: url.replace(/postgres$/, name) })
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
    it.live(`tells what to do when a commit meets the server's error ${code}`, () =>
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
