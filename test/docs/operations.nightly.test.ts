/** Runs the documented commands for backups, restores and maintenance, under traffic where the pages allow it. */
import { assert, expect, it } from "@effect/vitest"
import { Effect, Fiber, Layer, Schema, Stream } from "effect"
import {
  Admin,
  type Backend,
  DgenServer,
  FoundationDbBackend,
  PostgresBackend,
  SqliteBackend,
  Tenant
} from "effect-dgen"
import { execFile, spawn } from "node:child_process"
import * as fs from "node:fs"
import * as path from "node:path"
import { promisify } from "node:util"
import { findFoundationDb } from "../../scripts/foundationDb.mjs"
import { scopedCluster, whyNoOwnCluster } from "../backend/foundationdb/throwawayCluster.ts"
import { program } from "../backend/postgres/programs.ts"
import { run, uniqueName, urlOfDatabase } from "../backend/postgres/support.ts"
import { scopedServer, startServer } from "../backend/postgres/throwawayServer.ts"
import { deadPort } from "../support/deadPort.ts"
import { skipUnless } from "../support/skipUnless.ts"
import { temporaryFolder } from "../support/temporary.ts"
import { until } from "../support/until.ts"
import { markdownBlocks, read, root } from "./documents.ts"
import { importCode } from "./importCode.ts"

const TIMEOUT_MILLIS = 180_000

const blocksOf = (page: string, language = "sh") =>
  markdownBlocks(`docs/${page}.md`).filter((block) => block.language === language).map(({ code }) => code)

const [sqliteBackup, sqliteRestore, dump, restore, fdbBackup, fdbRestore, move, ...otherBackups] = blocksOf(
  "operations/backups"
)
const [restoreCopy, restoreTenant, ...otherRestores] = blocksOf("how-to/partial-restore")
const [vacuum, ...otherSqlite] = blocksOf("operations/sqlite")
// `backend/postgres/views.integration.test.ts` runs the third block, which sets the compression.
const [grantApp, grantReaders, , reindex, diagnose, ...otherSql] = blocksOf("operations/postgresql", "sql")
const [memory] = blocksOf("decisions/0021-postgres", "sql")
const [installRoutines, subscribe, switchOver, ...otherPostgres] = blocksOf("operations/postgresql")
const [pause, resume, check, ...otherSteps] = read("docs/operations/backups.md").match(/(?<=^\d\. Run `)npx [^`]+/gm)!

const makeShell = (variables: NodeJS.ProcessEnv = {}) => {
  skipUnless("bash")
  const cwd = temporaryFolder()
  const PATH = `${path.dirname(program("pg_dump"))}${path.delimiter}${variables.PATH ?? process.env.PATH}`
  const npx = `npx() { shift; "${process.execPath}" "${root}/src/internal/tools/cli/main.ts" "$@"; }`
  const env = { ...process.env, EFFECT_DGEN_TENANT: "app", ...variables, PATH }
  const shell = (script: string) =>
    Effect.promise((signal) =>
      promisify(execFile)("bash", ["--norc", "-euc", `${npx}\n${script}`], { cwd, env, signal })
    )
  /** Runs a procedure that must fail, in a shell that continues after an error, as a terminal does. */
  const refuses = (procedure: string, setUp = "") =>
    Effect.map(
      shell(`set +eu\n(${setUp}\n${procedure})\necho "exit code $?"`),
      ({ stdout }) => assert.match(stdout, /exit code [1-9]\d*\n$/, setUp)
    )
  /** The name and checksum of each file below the folder. */
  const files = Effect.map(shell("find . -type f -exec cksum {} + | sort"), ({ stdout }) => stdout)
  return {
    cwd,
    files,
    refuses,
    shell,
    sqlite: (name: string) => SqliteBackend.layer({ filename: path.join(cwd, name) })
  }
}

/** A backup prints its name last. */
const lastLine = ({ stdout }: { readonly stdout: string }) => stdout.trim().split("\n").at(-1)!

const createDatabase = (name: string) =>
  Effect.as(run(`CREATE DATABASE ${uniqueName(name)}`), urlOfDatabase(uniqueName(name)))

class Counter extends DgenServer.Service<Counter>()("Counter", {
  hosted: true,
  state: Schema.Struct({ count: Schema.Int, padding: Schema.String }),
  messages: { Add: DgenServer.call({ success: Schema.Int }), AddLater: DgenServer.cast({}) }
}) {}

const behaviour = Counter.behaviour({
  // A backup of a small database could end between two commits.
  init: Effect.succeed({ count: 0, padding: "x".repeat(2_000_000) }),
  handlers: {
    Add: (_, state) => DgenServer.reply(state.count + 1, { ...state, count: state.count + 1 }),
    AddLater: (_, state) => DgenServer.noReply({ ...state, count: state.count + 1 })
  }
})

const application = (backend: Layer.Layer<Backend.Backend, unknown>, tenant = "app") =>
  Layer.provideMerge(Counter.layerHost(behaviour), Layer.provide(Tenant.layer([tenant]), backend))

/** Starts an application, calls it for as long as `procedure` runs, checks its tenant and stops it. Returns the counts. */
const underTraffic = (
  backend: Layer.Layer<Backend.Backend, unknown>,
  procedure: Effect.Effect<unknown>,
  tenant = "app"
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
  }).pipe(Effect.provide(application(backend, tenant)))

/** Follows the steps after a restore. Sends one message during the pause, and returns the restored count. */
const startPaused = Effect.fnUntraced(function*(backend: Layer.Layer<Backend.Backend, unknown>, store: string) {
  const { shell } = makeShell({ EFFECT_DGEN_STORE: store, EFFECT_DGEN_TENANT: "app" })
  yield* shell(pause!)
  return yield* Effect.gen(function*() {
    const client = yield* Counter.client({ tuid: [0] })
    const count = Effect.map(client.state, (state) => state!.count)
    const restored = yield* count
    yield* client.cast("AddLater")
    assert.include((yield* shell("npx effect-dgen tenants problems")).stdout, "The tenant is paused")
    assert.strictEqual(yield* count, restored)
    yield* shell(resume!)
    yield* until(count, (current) => current === restored + 1)
    assert.include((yield* shell(check!)).stdout, "no problems found")
    return restored
  }).pipe(Effect.provide(application(backend)))
})

/** Sends a message while no host runs. Returns the ids of all queued messages. */
const enqueue = (backend: Layer.Layer<Backend.Backend, unknown>) =>
  Effect.gen(function*() {
    const client = yield* Counter.client({ tuid: [0] })
    yield* client.cast("AddLater")
    const { items } = yield* Tenant.transact(Admin.servers.queue("Counter", [0]))
    return items.map(({ id }) => id)
  }).pipe(Effect.provide(Layer.provide(Tenant.layer(["app"]), backend)))

it("every command block for backups, restores and maintenance has a test", () => {
  assert.deepStrictEqual(
    [...otherBackups, ...otherRestores, ...otherSqlite, ...otherSql, ...otherPostgres, ...otherSteps],
    []
  )
})

it.live(
  "the documented SQLite backup and vacuum end under traffic, and the restore returns to the backup",
  () =>
    Effect.gen(function*() {
      const { cwd, shell, sqlite } = makeShell({ DATABASE_URL: "sqlite:app.db" })
      const backUp = yield* Effect.cached(Effect.map(shell(sqliteBackup!), lastLine))
      const { last } = yield* underTraffic(sqlite("app.db"), backUp)
      const backup = yield* backUp
      // The store loses its data and restarts empty, and the next backup succeeds.
      yield* shell("mkdir lost; mv app.db lost; rm -f app.db-*")
      assert.strictEqual((yield* underTraffic(sqlite("app.db"), shell(sqliteBackup!))).found, 0)
      yield* shell("rm -f app.db-*; mv lost/app.db .")
      yield* shell(`BACKUP=${backup}\n${sqliteRestore}`)
      assert.strictEqual((yield* shell(`find ${backup} app.db -perm 600`)).stdout, `${backup}\napp.db\n`)
      const found = yield* startPaused(sqlite("app.db"), `sqlite:${path.join(cwd, "app.db")}`)
      const [replaced] = fs.globSync("app.old.*/app.db", { cwd })
      assert.strictEqual((yield* underTraffic(sqlite(replaced!), Effect.void)).found, last)
      assert.strictEqual((yield* underTraffic(sqlite("app.db"), shell(vacuum!))).found, found + 1)
      assert.isAbove(found, 0)
      assert.isBelow(found, last)
    }),
  TIMEOUT_MILLIS
)

const MISSING_URL = ["unset DATABASE_URL", "DATABASE_URL="]
const MISSING_BACKUP = ["unset BACKUP", "BACKUP="]

/** A limit on the size of files makes writes fail as a full disk does, and needs no privilege. */
const FULL_DISK = "ulimit -f 8"

const STOPPED_SERVER = `postgres://postgres@127.0.0.1:${await deadPort()}/app`

it.live(
  "a SQLite backup or restore with a missing setting, a wrong file or a full disk fails and changes no file",
  () =>
    Effect.gen(function*() {
      const { files, refuses, shell, sqlite } = makeShell({ DATABASE_URL: "sqlite:app.db" })
      yield* underTraffic(sqlite("app.db"), Effect.void)
      const backup = lastLine(yield* shell(sqliteBackup!))
      yield* underTraffic(sqlite("app.db"), Effect.void)
      yield* underTraffic(sqlite("other.db"), Effect.void, "other")
      yield* shell(`mkdir elsewhere; touch empty.db; head -c 100000 ${backup} > cut.db`)
      // A reader that cannot write leaves SQLite's empty auxiliary files behind.
      const data = Effect.map(files, (list) => list.replaceAll(/^.*-(shm|wal)\n/gm, ""))
      const before = yield* data
      const faults = [...MISSING_URL, "cd elsewhere", FULL_DISK]
      const at = (name: string) => `DATABASE_URL=sqlite:${name}.db`
      for (const fault of [...faults, ...["empty", "other"].map(at)]) yield* refuses(sqliteBackup!, fault)
      const wrongBackups = ["none", "empty", "cut", "other"].map((name) => `BACKUP=${name}.db`)
      for (const fault of [...faults, ...MISSING_BACKUP, ...wrongBackups]) {
        yield* refuses(sqliteRestore!, `BACKUP=${backup}; ${fault}`)
      }
      for (const fault of MISSING_URL) yield* refuses(move!, fault)
      const addresses = `COPY_URL=sqlite:$PWD/${backup} SAVED_URL=sqlite:saved.db`
      for (const fault of [...MISSING_URL, "COPY_URL=", "SAVED_URL=", "SAVED_URL=sqlite:/dev/full", "cd elsewhere"]) {
        yield* refuses(restoreTenant!, `${addresses}; ${fault}`)
      }
      assert.strictEqual(yield* data, before)
    }),
  TIMEOUT_MILLIS
)

it.live(
  "a PostgreSQL procedure with a missing setting, a wrong source, a stopped server or a full disk fails and loses nothing",
  () =>
    Effect.gen(function*() {
      const [url, empty] = [yield* createDatabase("kept"), yield* createDatabase("empty")]
      const { hostname, port, username } = new URL(url)
      // With an empty address, PostgreSQL's tools would use this default database.
      const defaults = { PGHOST: hostname, PGPORT: port, PGUSER: username, PGDATABASE: uniqueName("kept") }
      const { files, refuses, shell } = makeShell({ ...defaults, DATABASE_URL: url, NEW_URL: empty })
      const backend = PostgresBackend.layer({ url })
      yield* underTraffic(backend, Effect.void)
      const backup = lastLine(yield* shell(dump!))
      const { last } = yield* underTraffic(backend, Effect.void)
      const before = yield* files
      const faults = [...MISSING_URL, `DATABASE_URL=${STOPPED_SERVER}`]
      for (const fault of [...faults, FULL_DISK, `DATABASE_URL=${empty}`]) yield* refuses(dump!, fault)
      assert.strictEqual(yield* files, before)

      yield* shell(
        `mkdir elsewhere; head -c $(($(wc -c < ${backup}) - 100)) ${backup} > cut; pg_dump -Fc -f foreign ${empty}`
      )
      for (const fault of [...faults, ...MISSING_BACKUP, FULL_DISK, "cd elsewhere", "BACKUP=cut", "BACKUP=foreign"]) {
        yield* refuses(restore!, `BACKUP=${backup}; ${fault}`)
      }
      for (const [index, source] of ["", STOPPED_SERVER, empty, url].entries()) {
        yield* refuses(restoreTenant!, `COPY_URL=${source} SAVED_URL=sqlite:saved${index}.db`)
      }
      for (const fault of faults) yield* refuses(installRoutines!, fault)
      for (const fault of [...faults, "NEW_URL=", `NEW_URL=${STOPPED_SERVER}`, `NEW_URL=${url}`]) {
        yield* refuses(subscribe!, fault)
      }
      assert.strictEqual((yield* shell(`psql -At -c "TABLE pg_publication"`)).stdout, "")
      for (const fault of ["NEW_URL=", `NEW_URL=${STOPPED_SERVER}`]) yield* refuses(switchOver!, fault)
      assert.strictEqual((yield* underTraffic(backend, Effect.void)).found, last)
    }),
  TIMEOUT_MILLIS
)

it.live(
  "the documented dump under traffic restores the whole store, or one tenant while another keeps running",
  () =>
    Effect.gen(function*() {
      // As in the set-up guide, the role owns its database and is no superuser.
      const owner = uniqueName("owner")
      const url = Object.assign(new URL(yield* createDatabase("live")), { username: owner }).href
      yield* run(`CREATE ROLE ${owner} LOGIN; ALTER DATABASE ${uniqueName("live")} OWNER TO ${owner}`)
      const COPY_URL = yield* createDatabase("copy")
      const { shell, sqlite } = makeShell({ DATABASE_URL: url, COPY_URL, SAVED_URL: "sqlite:saved.db" })
      const backend = PostgresBackend.layer({ url })
      const backUp = yield* Effect.cached(Effect.map(shell(dump!), lastLine))
      const { last } = yield* underTraffic(backend, backUp)
      const chooseBackup = `BACKUP=${yield* backUp}`
      // A later dump must not replace the chosen one.
      yield* shell(dump!)
      yield* shell(`${chooseBackup}\n${restore}`)
      const found = yield* startPaused(backend, url)
      const replaced = yield* createDatabase("replaced")
      yield* shell(`pg_restore --no-owner --dbname ${replaced} app.dump.old.*`)
      assert.strictEqual((yield* underTraffic(PostgresBackend.layer({ url: replaced }), Effect.void)).found, last)
      const newer = yield* underTraffic(backend, shell(`${chooseBackup}\n${restoreCopy}`))
      assert.isAbove(found, 0)
      assert.isBelow(found, last)
      yield* underTraffic(backend, shell(restoreTenant!), "other")
      assert.strictEqual((yield* underTraffic(backend, Effect.void)).found, found)
      assert.strictEqual((yield* underTraffic(sqlite("saved.db"), Effect.void)).found, newer.last)

      const heir = uniqueName("heir")
      const heirUrl = Object.assign(new URL(yield* createDatabase("inherited")), { username: heir }).href
      yield* run(`CREATE ROLE ${heir} LOGIN; ALTER DATABASE ${uniqueName("inherited")} OWNER TO ${heir}`)
      yield* shell(`${chooseBackup} DATABASE_URL=${heirUrl}\n${restore}`)
      assert.strictEqual((yield* underTraffic(PostgresBackend.layer({ url: heirUrl }), Effect.void)).found, found)
    }),
  TIMEOUT_MILLIS
)

it("the check before a kill fails unless the copy has a state that can be decoded", async () => {
  const filename = path.join(temporaryFolder(), "copy.db")
  const program = blocksOf("how-to/partial-restore", "ts")[0]!.split("const rehearsal")[0]!
    .replace(`"copy.db"`, () => JSON.stringify(filename))
  const exported = `${program}\nexport { Cart, CartHost, readOldCart, store }`
  const current = await importCode("restore-state", exported)
  const numeric = await importCode("restore-numbers", exported.replace("Array(Schema.String)", "Array(Schema.Int)"))
  const add = Effect.flatMap(current.Cart.client({ tuid: ["ada"] }), (cart: any) => cart.call("Add", { item: "ink" }))
  await Effect.runPromise(Effect.provide(add, Layer.provideMerge(current.CartHost, current.store(filename))) as never)
  assert.deepStrictEqual(await Effect.runPromise(current.readOldCart("ada")), { items: ["ink"] })
  await expect(Effect.runPromise(current.readOldCart("bob"))).rejects.toMatch("no cart of bob")
  await expect(Effect.runPromise(numeric.readOldCart("ada"))).rejects.toThrow()
})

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
      const { last } = yield* underTraffic(sqlite("app.db"), Effect.void)
      yield* shell(installRoutines!)
      yield* shell(move!)
      yield* sql(
        `CREATE ROLE app LOGIN; CREATE ROLE grafana LOGIN; CREATE ROLE support LOGIN;\n${grantApp}\n${grantReaders}`
      )
      const { found } = yield* underTraffic(
        PostgresBackend.layer({ url: urlOf("app"), migrate: false }),
        Effect.all([
          shell(installRoutines!),
          shell(`npx effect-dgen vacuum --store "$DATABASE_URL"`),
          sql(`${reindex}\n${diagnose}`)
        ])
      )
      assert.strictEqual(found, last)
      assert.include((yield* shell(`psql "${urlOf("grafana")}" -c "TABLE effect_dgen.servers"`)).stdout, "Counter")
      assert.include(
        (yield* shell(`npx effect-dgen servers list --store "${urlOf("support")}" --tenant app`)).stdout,
        "Counter"
      )
    }),
  TIMEOUT_MILLIS
)

it.live(
  "the documented queries about memory find the index and the commits",
  () =>
    Effect.gen(function*() {
      const settings = ["shared_preload_libraries=pg_stat_statements", "track_io_timing=on"]
      const { run, url } = yield* scopedServer(() => startServer(settings))
      yield* Effect.promise(() => run("CREATE EXTENSION pg_stat_statements"))
      yield* enqueue(PostgresBackend.layer({ url }))
      const [{ server_version_num }] = yield* Effect.promise(() => run("SHOW server_version_num"))
      const queries = server_version_num < 170_000 ? memory! : memory!.replace("(blk_read", "(shared_blk_read")
      const [{ total_ms }] = yield* Effect.promise(() => run(queries))
      assert.isAbove(total_ms, 0)
    }),
  TIMEOUT_MILLIS
)

it.live(
  "the documented logical replication under traffic moves every commit, and later messages follow the queued ones",
  () =>
    Effect.gen(function*() {
      const { url } = yield* scopedServer(() => startServer(["wal_level=logical"]))
      const NEW_URL = yield* createDatabase("subscriber")
      const { shell } = makeShell({ DATABASE_URL: url, NEW_URL })
      const [before, after] = [PostgresBackend.layer({ url }), PostgresBackend.layer({ url: NEW_URL })]
      const { last } = yield* underTraffic(before, shell(subscribe!))
      const [queued] = yield* enqueue(before)
      yield* shell(switchOver!)
      assert.strictEqual((yield* enqueue(after))[0], queued)
      assert.strictEqual((yield* underTraffic(after, Effect.void)).found, last + 2)
    }),
  TIMEOUT_MILLIS
)

const FDB_PATH = [path.dirname(findFoundationDb().fdbcli ?? ""), "/usr/lib/foundationdb/backup_agent"]

const findFdbProgram = (name: string) =>
  FDB_PATH.map((folder) => path.join(folder, name)).find((file) => fs.existsSync(file))

/** Starts a cluster with a backup agent. Both stop with the scope. */
const clusterWithAgent = Effect.fnUntraced(function*(variables: NodeJS.ProcessEnv) {
  const { clusterFile, command } = yield* scopedCluster()
  yield* Effect.acquireRelease(
    Effect.sync(() => spawn(findFdbProgram("backup_agent")!, ["-C", clusterFile], { stdio: "ignore" })),
    (agent) => Effect.sync(() => agent.kill("SIGKILL"))
  )
  const PATH = [...FDB_PATH, process.env.PATH].join(path.delimiter)
  const { shell } = makeShell({ ...variables, PATH, FDB_CLUSTER_FILE: clusterFile })
  return { shell, command, backend: FoundationDbBackend.layer({ clusterFile }), store: `foundationdb:${clusterFile}` }
})

it.live(
  "the documented FoundationDB backup ends under traffic, and the application continues from it on a new cluster",
  (context) =>
    Effect.gen(function*() {
      const missing = ["fdbbackup", "fdbrestore", "backup_agent"].find((name) => findFdbProgram(name) === undefined)
      const reason = whyNoOwnCluster() ?? (missing && `needs ${missing}`)
      if (reason !== undefined) context.skip(reason)
      const old = yield* clusterWithAgent({ BACKUP: temporaryFolder() })
      // The new cluster begins at lower versions than the backup has.
      yield* Effect.promise(() => old.command("advanceversion 1000000000000"))
      const backup = yield* Effect.cached(old.shell(fdbBackup!))
      const { last } = yield* underTraffic(old.backend, backup)
      const BACKUP_URL = lastLine(yield* backup)
      const { backend, command, shell, store } = yield* clusterWithAgent({ BACKUP_URL })
      yield* shell(fdbRestore!)
      assert.match(yield* Effect.promise(() => command("getversion")), /^\d{13,}$/m)
      const found = yield* startPaused(backend, store)
      assert.isAbove(found, 0)
      assert.isBelow(found, last)
      assert.strictEqual((yield* underTraffic(backend, Effect.void)).found, found + 1)
    }),
  2 * TIMEOUT_MILLIS
)
