/** Runs the documented commands for backups, restores and maintenance, under traffic where the pages allow it. */
import { assert, it } from "@effect/vitest"
import { Effect, Fiber, Layer, Schema, Stream } from "effect"
import { Admin, type Backend, DgenServer, PostgresBackend, SqliteBackend, Tenant } from "effect-dgen"
import { execFile } from "node:child_process"
import * as path from "node:path"
import { promisify } from "node:util"
import { program } from "../backend/postgres/programs.ts"
import { run, uniqueName, urlOfDatabase } from "../backend/postgres/support.ts"
import { skipUnless } from "../support/skipUnless.ts"
import { temporaryFolder } from "../support/temporary.ts"
import { markdownBlocks, root } from "./documents.ts"

const TIMEOUT_MILLIS = 180_000

const blocksOf = (page: string, language = "sh") =>
  markdownBlocks(`docs/${page}.md`).filter((block) => block.language === language).map(({ code }) => code)

const [sqliteBackup, sqliteRestore, dump, restore, move, ...otherBackups] = blocksOf("operations/backups")
const [restoreCopy, restoreTenant, ...otherRestores] = blocksOf("how-to/partial-restore")
const [vacuum, ...otherSqlite] = blocksOf("operations/sqlite")
const [grantApp, grantReaders, reindex, diagnose, ...otherSql] = blocksOf("operations/postgresql", "sql")

const makeShell = (variables: NodeJS.ProcessEnv = {}) => {
  skipUnless("bash")
  const cwd = temporaryFolder()
  const PATH = `${path.dirname(program("pg_dump"))}${path.delimiter}${process.env.PATH}`
  const npx = `npx() { shift; "${process.execPath}" "${root}/src/internal/tools/cli/main.ts" "$@"; }`
  const env = { ...process.env, ...variables, PATH }
  const shell = (script: string) =>
    Effect.promise((signal) =>
      promisify(execFile)("bash", ["--norc", "-euc", `${npx}\n${script}`], { cwd, env, signal })
    )
  return { shell, sqlite: (name: string) => SqliteBackend.layer({ filename: path.join(cwd, name) }) }
}

const createDatabase = (name: string) =>
  Effect.as(run(`CREATE DATABASE ${uniqueName(name)}`), urlOfDatabase(uniqueName(name)))

class Counter extends DgenServer.Service<Counter>()("Counter", {
  hosted: true,
  state: Schema.Struct({ count: Schema.Int, padding: Schema.String }),
  messages: { Add: DgenServer.call({ success: Schema.Int }) }
}) {}

const behaviour = Counter.behaviour({
  // A backup of a small database could end between two commits.
  init: Effect.succeed({ count: 0, padding: "x".repeat(2_000_000) }),
  handlers: { Add: (_, state) => DgenServer.reply(state.count + 1, { ...state, count: state.count + 1 }) }
})

/** Starts an application, calls it for as long as `procedure` runs, checks its tenant and stops it. Returns the counts. */
const underTraffic = (
  backend: Layer.Layer<Backend.Backend, unknown>,
  procedure: Effect.Effect<unknown>,
  tenant = "tickets"
) =>
  Effect.gen(function*() {
    const client = yield* Counter.client({ tuid: [0] })
    const add = client.call("Add", undefined, { timeout: "1 minute" })
    const first = yield* add
    let last = first
    const fiber = yield* Effect.forkChild(procedure)
    do assert.strictEqual(yield* add, ++last)
    while (fiber.pollUnsafe() === undefined)
    yield* Fiber.join(fiber)
    assert.strictEqual(yield* add, ++last)
    assert.deepStrictEqual(yield* Stream.runCollect(Admin.tenants.check()), [])
    return { found: first - 1, last }
  }).pipe(
    Effect.provide(Layer.provideMerge(Counter.layerHost(behaviour), Layer.provide(Tenant.layer([tenant]), backend)))
  )

it("every command block for backups, restores and maintenance has a test", () => {
  assert.deepStrictEqual([...otherBackups, ...otherRestores, ...otherSqlite, ...otherSql], [])
})

it.live(
  "the documented SQLite backup and vacuum end under traffic, and the restore returns to the backup",
  () =>
    Effect.gen(function*() {
      skipUnless("sqlite3")
      const { shell, sqlite } = makeShell()
      const { last } = yield* underTraffic(sqlite("app.db"), shell(sqliteBackup!))
      yield* shell(sqliteRestore!)
      const { found } = yield* underTraffic(sqlite("app.db"), shell(vacuum!))
      assert.isAbove(found, 0)
      assert.isBelow(found, last)
    }),
  TIMEOUT_MILLIS
)

it.live(
  "the documented dump under traffic restores the whole store, or one tenant while another keeps running",
  () =>
    Effect.gen(function*() {
      const url = yield* createDatabase("live")
      const { shell } = makeShell({ DATABASE_URL: url, COPY_URL: yield* createDatabase("copy") })
      const backend = PostgresBackend.layer({ url })
      const { last } = yield* underTraffic(backend, shell(dump!))
      yield* shell(restore!)
      const { found } = yield* underTraffic(backend, shell(restoreCopy!))
      assert.isAbove(found, 0)
      assert.isBelow(found, last)
      yield* underTraffic(backend, shell(restoreTenant!), "other")
      assert.strictEqual((yield* underTraffic(backend, Effect.void)).found, found)
    }),
  TIMEOUT_MILLIS
)

it.live(
  "a tenant that has moved to PostgreSQL runs with the documented privileges, and during the documented maintenance",
  () =>
    Effect.gen(function*() {
      const url = yield* createDatabase("moved")
      const { shell, sqlite } = makeShell({ DATABASE_URL: url })
      // All test files share the server's roles.
      const sql = (text: string) =>
        shell(
          `psql -v ON_ERROR_STOP=1 "$DATABASE_URL" <<'END'\n${
            text.replaceAll(/\b(app|grafana|support)\b/g, uniqueName)
          }\nEND`
        )
      const urlOf = (role: string) => Object.assign(new URL(url), { username: uniqueName(role) }).href
      const { last } = yield* underTraffic(sqlite("tickets.db"), Effect.void)
      yield* shell(move!)
      yield* sql(
        `CREATE ROLE app LOGIN; CREATE ROLE grafana LOGIN; CREATE ROLE support LOGIN;\n${grantApp}\n${grantReaders}`
      )
      const { found } = yield* underTraffic(
        PostgresBackend.layer({ url: urlOf("app") }),
        sql(`${reindex}\n${diagnose}`)
      )
      assert.strictEqual(found, last)
      assert.include((yield* shell(`psql "${urlOf("grafana")}" -c "TABLE effect_dgen.servers"`)).stdout, "Counter")
      assert.include(
        (yield* shell(`npx effect-dgen servers list --store "${urlOf("support")}" --tenant tickets`)).stdout,
        "Counter"
      )
    }),
  TIMEOUT_MILLIS
)
