/**
 * `npm run fixtures -- LABEL`: saves what the library stores today as a new fixture. It never changes a saved one.
 * The first fixture of a format has no label. With the argument `routines`, it records the routines instead.
 */
import { Effect, Layer } from "effect"
import { PostgresBackend, SqliteBackend, Tenant, Transaction } from "effect-dgen"
import * as fs from "node:fs"
import * as os from "node:os"
import * as path from "node:path"
import { Client, types } from "pg"
import { readText } from "../../../scripts/portable.mjs"
import { SummaryCodec } from "../../../src/internal/backend/postgres/notifications/writeSummary.ts"
import { FORMAT_VERSION } from "../../../src/internal/backend/shared/format.ts"
import { startServer } from "../../backend/postgres/throwawayServer.ts"
import * as Dump from "./dump.ts"
import { fileOf, FIXTURES, readDumps } from "./fixtures.ts"
import { dumpTenants } from "./foundationDb.ts"
import { clearManyRows, crashedRows, load, runningRows } from "./rows.ts"
import { describeRoutines, inserts, postgresSchema, ROUTINES_FILE, SCHEMA, sqliteSchema, withSqlite } from "./sql.ts"
import { SUMMARY, vectors } from "./vectors.ts"

const label = process.argv[2]
const fixture = label === undefined ? String(FORMAT_VERSION) : `${FORMAT_VERSION}-${label}`

const sqlite = Effect.gen(function*() {
  const folder = fs.mkdtempSync(path.join(os.tmpdir(), "format-"))
  yield* Effect.addFinalizer(() => Effect.sync(() => fs.rmSync(folder, { recursive: true })))
  const filename = path.join(folder, "store.db")
  yield* Effect.provide(
    Effect.andThen(load(readDumps(fixture)), clearManyRows),
    yield* Layer.build(SqliteBackend.layer({ filename }))
  )
  return withSqlite(filename, (db) => {
    const rowsOf = (table: string) => db.prepare(`SELECT * FROM ${table}`).all().slice(table === "change_log" ? -1 : 0)
    const tables = db.prepare("SELECT name FROM sqlite_schema WHERE type = 'table'").all().map(({ name }) =>
      String(name)
    )
    return `${sqliteSchema(db)}\n${tables.map((table) => inserts(table, rowsOf(table))).join("")}`
  })
})

const postgres = Effect.gen(function*() {
  const { url } = yield* Effect.acquireRelease(
    Effect.promise(() => startServer()),
    (server) => Effect.sync(() => server.stop())
  )
  const client = new Client({ connectionString: url })
  yield* Effect.acquireRelease(Effect.promise(() => client.connect()), () => Effect.promise(() => client.end()))
  const getTypeParser = (oid: number) => oid === types.builtins.BYTEA ? types.getTypeParser(oid) : String
  const run = (text: string) =>
    Effect.promise(async () => (await client.query({ text, types: { getTypeParser } })).rows)
  const hotKeysAndPendingCommit = Effect.gen(function*() {
    // Keys become hot while a snapshot is held.
    yield* run("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1")
    yield* Effect.replicateEffect(
      Tenant.transact(Effect.all([Transaction.add(["hot"], 1), Transaction.add(["cleared"], 1)])),
      200
    )
    yield* Tenant.transact(Transaction.clear(["cleared"]))
    yield* run("COMMIT; BEGIN ISOLATION LEVEL REPEATABLE READ")
    yield* PostgresBackend.transactWith(client, Transaction.add(["hot"], 1))
  }).pipe(Effect.provide(Tenant.layer(["postgres"])))
  yield* Effect.provide(
    Effect.andThen(load(readDumps(fixture)), hotKeysAndPendingCommit),
    PostgresBackend.layer({ url, schema: SCHEMA })
  )
  yield* run(`COMMIT; SET search_path = ${SCHEMA}`)
  yield* run(
    "DELETE FROM conflict_log l WHERE version < (SELECT max(version) FROM conflict_log WHERE partition = l.partition)"
  )
  const [{ last_value: version }] = yield* run("SELECT last_value FROM version")
  let dump = `DELETE FROM ${SCHEMA}.meta;\nSELECT setval('${SCHEMA}.version', ${version});\n`
  for (const { tablename } of yield* run(`SELECT tablename FROM pg_tables WHERE schemaname = '${SCHEMA}' ORDER BY 1`)) {
    dump += inserts(`${SCHEMA}.${tablename}`, yield* run(`SELECT * FROM ${tablename} ORDER BY 1`))
  }
  return dump
})

const FILES: Record<string, Effect.Effect<string, unknown>> = {
  "vectors.txt": Effect.sync(vectors),
  "running.txt": Effect.map(runningRows, Dump.format),
  "crashed.txt": Effect.map(crashedRows, Dump.format),
  "sqlite.sql": Effect.scoped(sqlite),
  "foundationdb.txt": Effect.suspend(() => dumpTenants(readDumps(fixture))),
  "postgresSchema.sql": Effect.sync(postgresSchema),
  "postgresSummary.txt": Effect.sync(() => new SummaryCodec("store").encode(SUMMARY)),
  "postgresRows.sql": Effect.scoped(postgres)
}

const refuse = (reason: string): never => {
  console.error(`Nothing was written. ${reason}`)
  process.exit(1)
}

const recordRoutines = (): void => {
  const [recorded, current] = [JSON.parse(readText(ROUTINES_FILE)), describeRoutines()]
  if (current.revision <= recorded.revision && current.digest !== recorded.digest) {
    refuse(
      `Users have revision ${recorded.revision} of the routines. Set ROUTINES_REVISION to ${recorded.revision + 1}.`
    )
  }
  fs.writeFileSync(ROUTINES_FILE, `${JSON.stringify(current, null, 2)}\n`)
}

const addFixture = async (): Promise<void> => {
  if (!/^\d+(?:-[a-z0-9]+)*$/.test(fixture)) {
    refuse("A label is words of lowercase letters and digits, joined by hyphens.")
  }
  if (FIXTURES.includes(fixture)) {
    refuse(
      `The fixture ${fixture} exists, and users have such stores. To save an addition to the format beside it, give the ` +
        "new fixture a label: npm run fixtures -- LABEL"
    )
  }
  fs.mkdirSync(fileOf("", fixture))
  for (const [name, contents] of Object.entries(FILES)) {
    fs.writeFileSync(fileOf(name, fixture), await Effect.runPromise(contents))
  }
}

if (label === "routines") recordRoutines()
else await addFixture()
