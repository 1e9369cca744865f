// @module-tag own-postgres because the tests restart and restore the server.
/** A PostgreSQL store that loses commits, is replaced, or is not on a primary, as the driver sees it. */
import { assert, describe, it } from "@effect/vitest"
import { Context, Effect, Layer } from "effect"
import { Backend, PostgresBackend } from "effect-dgen"
import { clear, outcome, put, write } from "../../support/driver.ts"
import { freePort } from "../../support/freePort.ts"
import { temporaryFolder } from "../../support/temporary.ts"
import { assertContinuesAfterRestore, finalFailure, read, retrying } from "../../support/timeline.ts"
import { until } from "../../support/until.ts"
import { dropSchema, dump, restoreDump } from "./dump.ts"
import { isPgBouncerInstalled, startPgBouncer } from "./pgBouncer.ts"
import { scopedProxy } from "./proxy.ts"
import { freshSchema, ownServer, run, session } from "./support.ts"
import { scopedServer, setSetting, startStandby } from "./throwawayServer.ts"

const server = ownServer()

const open = (schema: string, url = server.url) =>
  Effect.map(Layer.build(Layer.fresh(PostgresBackend.layer({ url, schema }))), Context.get(Backend.Backend))

const TABLES = ["data", "hot_keys", "hot_values", "long_keys", "conflict_log", "meta", "incarnation"]

const deleteRows = (schema: string, tables: ReadonlyArray<string>) =>
  Effect.forEach(tables, (table) => run(`DELETE FROM ${schema}.${table}`))

/** Each takes a backup and returns the effect that restores it. */
const restores: Record<string, (schema: string) => Effect.Effect<Effect.Effect<unknown>>> = {
  "a point-in-time restore": () =>
    Effect.map(Effect.promise(server.backUp), (backup) => Effect.promise(() => server.restore(backup))),
  "a cold copy of the data directory is put back": () =>
    Effect.promise(async () => {
      const copy = await server.coldCopy()
      return Effect.promise(() => server.restore(copy, "snapshot"))
    }),
  "its schema is dropped and restored from a dump": (schema) =>
    Effect.map(dump(schema), (saved) => Effect.andThen(dropSchema(schema), restoreDump(saved))),
  "its rows are deleted and restored from a dump": (schema) =>
    Effect.map(dump(schema, "--data-only"), (saved) => Effect.andThen(deleteRows(schema, TABLES), restoreDump(saved)))
}

describe("the PostgreSQL driver on a store that loses commits", () => {
  for (const [event, backUp] of Object.entries(restores)) {
    it.live(`a PostgreSQL backend continues after ${event}, and a later process uses no version again`, () =>
      Effect.gen(function*() {
        const schema = freshSchema()
        yield* assertContinuesAfterRestore(yield* open(schema), backUp(schema), open(schema))
      }))
  }

  it.live("a PostgreSQL backend continues after a restore that shows only in the versions", () =>
    Effect.gen(function*() {
      const schema = freshSchema()
      const backend = yield* open(schema)
      const tables = ["data", "conflict_log"]
      const backUp = Effect.map(
        dump(schema, "--data-only", ...[...tables, "version"].map((table) => `--table=${schema}.${table}`)),
        (saved) => Effect.andThen(deleteRows(schema, tables), restoreDump(saved))
      )
      yield* assertContinuesAfterRestore(backend, backUp)
    }))

  it.live("a PostgreSQL backend continues after its database is created again from a template", () =>
    Effect.gen(function*() {
      const copy = (from: string, to: string) =>
        Effect.forEach([
          `ALTER DATABASE ${from} ALLOW_CONNECTIONS false`,
          `SELECT pg_terminate_backend(pid, 10000) FROM pg_stat_activity WHERE datname = '${from}'`,
          `DROP DATABASE IF EXISTS ${to} WITH (FORCE)`,
          `CREATE DATABASE ${to} TEMPLATE ${from}`,
          `ALTER DATABASE ${from} ALLOW_CONNECTIONS true`
        ], run)
      yield* run("CREATE DATABASE original")
      const opened = open(freshSchema(), server.url.replace(/postgres$/, "original"))
      const backUp = Effect.as(copy("original", "backup"), copy("backup", "original"))
      yield* assertContinuesAfterRestore(yield* opened, backUp, opened)
    }))

  it.live("a backend that commits while another starts an incarnation adopts it, and does not start a further one", () =>
    Effect.gen(function*() {
      const schema = freshSchema()
      const [backend, other] = [yield* open(schema), yield* session]
      yield* other("BEGIN")
      const { rows: started } = yield* other(
        `SELECT ${schema}.open_incarnation(format, store, NULL, last_value + 1) id FROM ${schema}.meta, ${schema}.version`
      )
      yield* write(backend, put("key", "during"))
      yield* other("COMMIT")
      yield* retrying(write(backend, put("key", "after")))
      assert.strictEqual(backend.timeline.epoch, 1)
      assert.deepStrictEqual(yield* run(`SELECT id FROM ${schema}.incarnation`), started)
    }))

  it.live("a crash recovery under the same postmaster starts a new epoch, and a lost connection does not", () =>
    Effect.gen(function*() {
      const backend = yield* open(freshSchema())
      const sessions = "FROM pg_stat_activity WHERE backend_type = 'client backend' AND pid <> pg_backend_pid()"
      yield* write(backend, put("key", "kept"))
      yield* run(`SELECT pg_terminate_backend(pid, 10000) ${sessions}`)
      yield* retrying(read(backend, "key"))
      assert.strictEqual(backend.timeline.epoch, 0)
      const [{ pid }] = yield* run("SELECT pid FROM pg_stat_activity WHERE backend_type = 'checkpointer'")
      process.kill(pid, "SIGKILL")
      yield* until(retrying(read(backend, "key")), () => backend.timeline.epoch === 1)
      assert.strictEqual(yield* read(backend, "key"), "kept")
    }))

  it.live.skipIf(!isPgBouncerInstalled)(
    "a failover behind PgBouncer is detected on connections that stay open",
    () =>
      Effect.gen(function*() {
        const standby = yield* scopedServer(() => startStandby(server, "asynchronous"))
        const proxy = yield* scopedProxy(server)
        const port = yield* Effect.promise(freePort)
        const { url } = yield* startPgBouncer(
          temporaryFolder(),
          `[databases]\npostgres = host=127.0.0.1 port=${proxy.port} user=postgres\n[pgbouncer]\n` +
            `listen_addr = 127.0.0.1\nlisten_port = ${port}\nunix_socket_dir =\nauth_type = any\npool_mode = transaction\n`,
          server.url.replace(String(server.port), String(port))
        )
        const failOver = Effect.map(Effect.promise(standby.promote), () => proxy.redirect(standby.port))
        yield* assertContinuesAfterRestore(
          yield* open(freshSchema(), url),
          Effect.as(Effect.promise(standby.disconnect), failOver)
        )
      })
  )
})

describe("the PostgreSQL driver on a server without its store", () => {
  const replacements: Record<string, readonly [tag: string, replace: (schema: string) => Effect.Effect<unknown>]> = {
    "no store": ["ForeignDatabase", dropSchema],
    "another store": [
      "ForeignDatabase",
      (schema) => Effect.andThen(dropSchema(schema), run(PostgresBackend.sql(schema)))
    ],
    "another format version": ["FormatMismatch", (schema) => run(`UPDATE ${schema}.meta SET format = format + 1`)]
  }
  for (const [description, [tag, replace]] of Object.entries(replacements)) {
    it.live(`a PostgreSQL backend that finds ${description} fails with ${tag}, and continues when its store is back`, () =>
      Effect.gen(function*() {
        const schema = freshSchema()
        const backend = yield* open(schema)
        yield* write(backend, put("key", "ours"))
        const saved = yield* dump(schema)
        yield* replace(schema)
        const contents = Effect.promise(() => server.run(`TABLE ${schema}.data`).catch(({ code }) => code))
        const before = yield* contents
        assert.strictEqual((yield* finalFailure(write(backend, put("key", "overwritten"))))._tag, tag)
        assert.strictEqual((yield* finalFailure(read(backend, "key")))._tag, tag)
        assert.deepStrictEqual(yield* contents, before)
        yield* dropSchema(schema)
        yield* restoreDump(saved)
        assert.strictEqual(yield* retrying(read(backend, "key")), "ours")
      }))
  }

  it.live("a PostgreSQL store is not used until pg_restore has finished", () =>
    Effect.gen(function*() {
      const schema = freshSchema()
      const backend = yield* open(schema)
      yield* write(backend, put("key", "ours"))
      const saved = yield* dump(schema)
      yield* dropSchema(schema)
      for (const section of ["pre-data", "data", "post-data"]) {
        for (let i = 0; i < 3; i++) assert.notStrictEqual(yield* outcome(read(backend, "key")), "success")
        yield* restoreDump(saved, `--section=${section}`)
      }
      assert.strictEqual(yield* retrying(read(backend, "key")), "ours")
    }))

  it.live("a read of a PostgreSQL store that lacks a table names that table", () =>
    Effect.gen(function*() {
      const schema = freshSchema()
      const backend = yield* open(schema)
      yield* run(`DROP TABLE ${schema}.hot_values CASCADE`)
      assert.include((yield* Effect.flip(read(backend, "key"))).message, "hot_values")
    }))

  it.live("a primary that is made read-only serves no reads or writes until it is writable again", () =>
    Effect.gen(function*() {
      const backend = yield* open(freshSchema())
      const setReadOnly = (value: string) =>
        Effect.promise(() => setSetting(server, "default_transaction_read_only", value))
      yield* write(backend, put("key", "before"))
      yield* Effect.scoped(Effect.gen(function*() {
        yield* Effect.acquireRelease(setReadOnly("on"), () => setReadOnly("off"))
        yield* until(outcome(read(backend, "key")), (tag) => tag === "Unavailable")
        assert.strictEqual(yield* outcome(write(backend, put("key", "refused"))), "Unavailable")
        assert.include((yield* Effect.flip(read(backend, "key"))).message, "standby or read-only")
      }))
      assert.strictEqual(yield* retrying(read(backend, "key")), "before")
      yield* retrying(write(backend, put("key", "after")))
      assert.strictEqual(backend.timeline.epoch, 0)
    }))
})

describe("a PostgreSQL store in a publication of all tables", () => {
  it.live("a store into which the rows of another were copied is refused with an explanation", () =>
    Effect.gen(function*() {
      const [source, schema] = [freshSchema(), freshSchema()]
      yield* Effect.scoped(Effect.all([open(source), open(schema)]))
      yield* run(`INSERT INTO ${schema}.meta SELECT * FROM ${source}.meta`)
      assert.include((yield* Effect.flip(open(schema))).message, "replicated into another")
    }))

  it.live("new and existing stores work when a publication includes all tables", () =>
    Effect.gen(function*() {
      const existing = yield* open(freshSchema())
      yield* Effect.acquireRelease(run("CREATE PUBLICATION p FOR ALL TABLES"), () => run("DROP PUBLICATION p"))
      for (const backend of [existing, yield* open(freshSchema())]) {
        for (const key of ["short", "long".repeat(1_000)]) {
          yield* Effect.all([write(backend, put(key, "first")), write(backend, put(key, "second"))])
          assert.strictEqual(yield* read(backend, key), "second")
          yield* write(backend, clear(key))
        }
      }
    }))
})
