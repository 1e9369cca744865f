/** Runs the code blocks of `docs/operations/postgresql-procedures.md`, while an application uses the store. */
import { assert, beforeEach, describe, it } from "@effect/vitest"
import { ConfigProvider, Effect, Fiber, Layer, Logger, Schedule, type Scope } from "effect"
import { type Backend, PostgresBackend, Tenant } from "effect-dgen"
import { execFile, spawnSync } from "node:child_process"
import * as fs from "node:fs"
import * as path from "node:path"
import { pathToFileURL } from "node:url"
import { promisify } from "node:util"
import { Client } from "pg"
import { markdownBlocks, read, root } from "../../docs/documents.ts"
import { freePort } from "../../support/freePort.ts"
import { skipUnless } from "../../support/skipUnless.ts"
import { until, untilTrue } from "../../support/until.ts"
import { Account, CONSEQUENCES, hostLayer, readLog } from "./chaos/workload.ts"
import { isPgBouncerInstalled, startPgBouncer } from "./pgBouncer.ts"
import { program } from "./programs.ts"
import { scopedProxy } from "./proxy.ts"
import { asUser, scopedServer, type Server, setSetting, startServer, startStandby } from "./throwawayServer.ts"

beforeEach(() => skipUnless("bash"))

const DOCUMENT = "docs/operations/postgresql-procedures.md"
const TENANT = "shop"

/** The code blocks of each procedure, by heading. */
const procedures = (() => {
  const lines = read(DOCUMENT).split("\n")
  const headingAbove = (line: number) => lines.slice(0, line).findLast((text) => text.startsWith("## "))?.slice(3)
  const found = new Map<string, Array<string>>()
  for (const { code, location } of markdownBlocks(DOCUMENT)) {
    const line = Number(location.split(":")[1])
    const heading = headingAbove(line)!
    found.set(heading, [...found.get(heading) ?? [], code])
  }
  return found
})()

const usedHeadings = new Set<string>()

/** Names the blocks of a procedure. Fails if the document has a block that the test does not know. */
const blocksOf = <const Name extends string>(heading: string, ...names: Array<Name>) => {
  const blocks = procedures.get(heading) ?? []
  assert.lengthOf(blocks, names.length, `code blocks under "${heading}"`)
  usedHeadings.add(heading)
  return Object.fromEntries(names.map((name, at) => [name, blocks[at]!])) as Record<Name, string>
}

const failoverSteps = blocksOf("Failing over", "check")
const stopWaitingForStandbys = /`(ALTER SYSTEM .+?)` there, and then `(.+?)`/.exec(read(DOCUMENT))!.slice(1).join("; ")
const restoreSteps = blocksOf("Restoring to a point in time", "prepare", "restore", "check")
const poolerSteps = blocksOf("Running behind PgBouncer", "configuration", "layer")
const managedSteps = blocksOf("Using a managed service", "role", "layer")

const shell = (script: string, options: object) =>
  Effect.promise(() => promisify(execFile)("bash", ["--norc", "-euc", script], { ...options, encoding: "utf8" }))

/** A machine with a data directory inside the folder of `server`. Its PostgreSQL server stops when the scope closes. */
const machine = Effect.fnUntraced(function*({ folder }: Server, name: string, port: number) {
  const env = {
    PATH: `${path.dirname(program("pg_ctl"))}${path.delimiter}${process.env.PATH}`,
    LC_ALL: "C",
    HOME: folder,
    PGDATA: path.join(folder, name),
    PGHOST: "127.0.0.1",
    PGPORT: String(port),
    PGUSER: "postgres",
    LOG: path.join(folder, `${name}.log`)
  }
  yield* Effect.addFinalizer(() =>
    Effect.sync(() => spawnSync("pg_ctl", ["stop", "--mode", "immediate"], { env, cwd: folder, ...asUser }))
  )
  const run = (script: string, variables: NodeJS.ProcessEnv = {}) =>
    Effect.map(shell(script, { env: { ...env, ...variables }, cwd: folder, ...asUser }), ({ stdout }) => stdout.trim())
  const sql = (text: string) => run(`psql -At -v ON_ERROR_STOP=1 <<<"$SQL"`, { SQL: text })
  return { run, sql, url: `postgres://postgres@127.0.0.1:${port}/postgres` }
})

/** A server whose copies start without options, although the user cannot write to the default socket directory. */
const startPrimary = Effect.tap(
  // The procedures reconfigure, kill and restore servers, so each test starts its own.
  scopedServer(() => startServer()),
  (server) => Effect.promise(() => server.run(`ALTER SYSTEM SET unix_socket_directories = '${server.folder}'`))
)

const assertCheckPasses = Effect.fnUntraced(function*(script: string, url: string) {
  const npx = `npx() { shift; "${process.execPath}" src/internal/tools/cli/main.ts "$@"; }`
  const { stdout } = yield* shell(`${npx}\n${script}`, {
    cwd: root,
    env: { ...process.env, DATABASE_URL: url, TENANT }
  })
  assert.include(stdout, "no problems found")
})

/** Imports a block, and returns its backend layer with the given environment variables. */
const importBackend = Effect.fnUntraced(function*(name: string, code: string, env: Record<string, string>) {
  const file = path.join(root, ".data", `procedure-${process.pid}-${name}.ts`)
  fs.mkdirSync(path.dirname(file), { recursive: true })
  fs.writeFileSync(file, code)
  const module = yield* Effect.promise(() =>
    import(/* @vite-ignore */ pathToFileURL(file).href).finally(() => fs.rmSync(file))
  )
  const backend: Layer.Layer<Backend.Backend, unknown> = module.BackendLive
  return Layer.provide(backend, ConfigProvider.layer(ConfigProvider.fromEnv({ env })))
})

/** Starts an application with a host and workers. It runs until the scope closes. */
const startApplication = Effect.fnUntraced(function*(backend: Layer.Layer<Backend.Backend, unknown>) {
  const context = yield* Layer.build(
    Layer.provideMerge(hostLayer(() => {}), Layer.provide(Tenant.layer([TENANT]), backend))
  )
  const client = yield* Effect.provide(Account.client({ tuid: [0] }), context)
  const log = Effect.provide(readLog(0), context)
  /** Places an order, and waits for its timer, durable action, job and forwarded message. */
  const order = Effect.fnUntraced(function*(id: string) {
    const call = client.call("Order", id, { idempotencyKey: id })
    yield* Effect.retry(call, { times: 20, schedule: Schedule.spaced("100 millis") })
    yield* until(log, (ids) => CONSEQUENCES.every((by) => ids.includes(`${id}/${by}`)))
  })
  const assertOrders = (...ids: Array<string>) =>
    Effect.map(log, (entries) => {
      assert.sameMembers(entries, ids.flatMap((id) => [id, ...CONSEQUENCES.map((by) => `${id}/${by}`)]))
    })
  return { order, assertOrders }
})

type Application = Effect.Success<ReturnType<typeof startApplication>>

const test = (
  title: string,
  body: () => Effect.Effect<void, unknown, Scope.Scope>,
  live = it.live as typeof it.live.skip
) => live(title, () => Effect.provide(Effect.scoped(body()), Logger.layer([])))

const runAs = (url: string, text: string) =>
  Effect.promise(async () => {
    const client = new Client(url)
    await client.connect()
    await client.query(text).finally(() => client.end())
  })

/** Makes a server accept the role `app` only over TLS and with a password. Returns its self-signed certificate. */
const requireTls = Effect.fnUntraced(function*(server: Server) {
  const data = path.join(server.folder, "data")
  yield* shell(
    `openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -keyout server.key -out server.crt \
      -subj /CN=localhost -addext subjectAltName=IP:127.0.0.1
    chmod 600 server.key`,
    { cwd: data, ...asUser }
  )
  const file = path.join(data, "pg_hba.conf")
  fs.writeFileSync(file, `hostssl all app all scram-sha-256\nhost all app all reject\n${fs.readFileSync(file, "utf8")}`)
  yield* Effect.promise(() => setSetting(server, "ssl", "on"))
  return fs.readFileSync(path.join(data, "server.crt"), "utf8")
})

describe("the PostgreSQL procedures in the operating guide", () => {
  it("every PostgreSQL procedure in the operating guide has a test", () => {
    assert.sameMembers([...usedHeadings], [...procedures.keys()])
  })

  test("the documented failover loses no order, and the running application continues on the new primary", () =>
    Effect.gen(function*() {
      const server = yield* startPrimary
      const ports = [server.port, yield* Effect.promise(freePort)] as const
      let [primary, standby] = [yield* machine(server, "data", ports[0]), yield* machine(server, "standby", ports[1])]
      const url = `postgres://postgres@${ports.map((port) => `127.0.0.1:${port}`)}/postgres`
      const { assertOrders, order } = yield* startApplication(PostgresBackend.layer({ url }))
      // The second round fails back, to a standby that has inherited the primary's settings.
      for (const round of [1, 2]) {
        yield* standby.run(
          `rm -rf "$PGDATA"
          pg_basebackup --dbname ${primary.url} --pgdata "$PGDATA" --write-recovery-conf --checkpoint fast
          echo "synchronous_standby_names = '*'" >> "$PGDATA/postgresql.conf"
          pg_ctl start --log "$LOG"`
        )
        yield* primary.sql("ALTER SYSTEM SET synchronous_standby_names = '*'; SELECT pg_reload_conf()")
        yield* until(
          primary.sql("SELECT 1 FROM pg_stat_replication WHERE sync_state = 'sync' AND state = 'streaming'"),
          (rows) => rows !== ""
        )
        yield* order(`before ${round}`)
        yield* primary.run("pg_ctl stop --mode immediate")
        const during = yield* Effect.forkChild(order(`during ${round}`))
        yield* standby.run("pg_ctl promote")
        yield* standby.sql(stopWaitingForStandbys)
        yield* Fiber.join(during)
        ;[primary, standby] = [standby, primary]
      }
      yield* assertOrders("before 1", "during 1", "before 2", "during 2")
      yield* assertCheckPasses(failoverSteps.check, url)
    }))

  test("the documented point-in-time restore removes only the later orders, and the running application continues", () =>
    Effect.gen(function*() {
      const server = yield* startPrimary
      const { run, sql, url } = yield* machine(server, "data", server.port)
      const folders = { ARCHIVE: path.join(server.folder, "archive"), BACKUP: path.join(server.folder, "backup") }
      const { assertOrders, order } = yield* startApplication(PostgresBackend.layer({ url }))
      yield* run(`mkdir "$ARCHIVE"\n${restoreSteps.prepare}`, folders)
      yield* order("kept")
      const TARGET_TIME = yield* sql("SELECT now()")
      yield* order("lost")
      yield* order("retried")
      yield* run(restoreSteps.restore, { ...folders, TARGET_TIME })
      yield* assertOrders("kept")
      yield* order("retried")
      yield* assertOrders("kept", "retried")
      yield* assertCheckPasses(restoreSteps.check, url)
    }))

  test("a failed point-in-time restore leaves the data in place, and a second restore reaches a later time", () =>
    Effect.gen(function*() {
      const server = yield* startPrimary
      const { run, sql, url } = yield* machine(server, "data", server.port)
      const folders = { ARCHIVE: path.join(server.folder, "WAL archive"), BACKUP: path.join(server.folder, "backup") }
      // The shell continues after an error, as a terminal does.
      const refuses = (script: string, fault: string, TARGET_TIME = "") =>
        Effect.map(
          run(`set +eu\n(${fault}\n${script})\necho "exit code $?"`, { ...folders, TARGET_TIME }),
          (output) => assert.match(output, /exit code [1-9]\d*$/, fault)
        )
      yield* run(`mkdir "$ARCHIVE" empty`, folders)
      for (const fault of ["ARCHIVE=", "ARCHIVE=/missing", "BACKUP="]) yield* refuses(restoreSteps.prepare, fault)
      assert.strictEqual(yield* sql("SHOW archive_mode"), "off")
      yield* run(restoreSteps.prepare, folders)
      const withApplication = <E>(use: (application: Application) => Effect.Effect<unknown, E>) =>
        Effect.scoped(Effect.flatMap(startApplication(PostgresBackend.layer({ url })), use))
      const times: Array<string> = []
      for (const id of ["first", "second", "third"]) {
        yield* withApplication(({ order }) => order(id))
        times.push(yield* sql("SELECT now()"))
      }

      const missing = ["ARCHIVE=", "BACKUP=", "PGDATA=", "TARGET_TIME="]
      // The limit on the size of files makes the copy fail as a full disk does.
      for (const fault of [...missing, "ARCHIVE=/missing", "BACKUP=$PWD/empty", "PGDATA=$PWD/empty", "ulimit -f 8"]) {
        yield* refuses(restoreSteps.restore, fault, times[0])
        yield* run("pg_ctl status")
      }
      // These faults show only during the recovery, for which the server is stopped.
      for (const fault of ["ARCHIVE=$PWD/empty", "TARGET_TIME=soon", "TARGET_TIME=2999-01-01"]) {
        yield* refuses(restoreSteps.restore, fault, times[0])
      }
      assert.isEmpty(fs.globSync("data.{new,old}.*", { cwd: server.folder }))
      yield* run(`pg_ctl start --log "$LOG"`)
      yield* withApplication(({ assertOrders }) => assertOrders("first", "second", "third"))

      yield* run(restoreSteps.restore, { ...folders, TARGET_TIME: times[0] })
      yield* withApplication(({ assertOrders, order }) => Effect.andThen(assertOrders("first"), order("fourth")))
      yield* run(`pg_ctl stop\n${restoreSteps.restore}`, { ...folders, TARGET_TIME: times[1] })
      yield* withApplication(({ assertOrders }) => assertOrders("first", "second"))
      assert.lengthOf(fs.globSync("data.old.*/data/PG_VERSION", { cwd: server.folder }), 2)
    }))

  test(
    `the documented PgBouncer set-up works across restarts of PgBouncer and PostgreSQL${
      isPgBouncerInstalled ? "" : " (pgbouncer is not installed)"
    }`,
    () =>
      Effect.gen(function*() {
        const server = yield* startPrimary
        yield* Effect.promise(() => server.run("CREATE ROLE app LOGIN"))
        yield* Effect.promise(() => server.run("CREATE DATABASE shop OWNER app"))
        fs.writeFileSync(path.join(server.folder, "users.txt"), `"app" "secret"\n`)
        const port = yield* Effect.promise(freePort)
        const configuration = poolerSteps.configuration
          .replace("db.internal port=5432", `127.0.0.1 port=${server.port}`)
          .replace("listen_port = 6432", `listen_port = ${port}\nunix_socket_dir =`)
        const urlOf = (port: number) => `postgres://app:secret@127.0.0.1:${port}/shop`
        const pooler = yield* startPgBouncer(server.folder, configuration, urlOf(port))
        const env = { DATABASE_URL: urlOf(port), DIRECT_DATABASE_URL: urlOf(server.port) }
        const { assertOrders, order } = yield* startApplication(yield* importBackend("pooler", poolerSteps.layer, env))
        yield* order("first")
        yield* pooler.restart
        yield* order("second")
        yield* Effect.promise(() => server.end().then(server.start))
        yield* order("third")
        yield* assertOrders("first", "second", "third")
      }),
    isPgBouncerInstalled ? it.live : it.live.skip
  )

  test("the documented set-up for a managed service works with TLS only, a changing password and a moving host name", () =>
    Effect.gen(function*() {
      const server = yield* startPrimary
      yield* Effect.promise(() => server.run("CREATE ROLE admin LOGIN CREATEROLE"))
      yield* Effect.promise(() => server.run("CREATE DATABASE shop OWNER admin"))
      const admin = `postgres://admin@127.0.0.1:${server.port}/shop`
      yield* runAs(admin, managedSteps.role)
      const DATABASE_CA = yield* requireTls(server)
      const standby = yield* scopedServer(() => startStandby(server))
      const endpoint = yield* scopedProxy(server)
      const DATABASE_TOKEN_FILE = path.join(server.folder, "token")
      const setToken = (token: string) =>
        Effect.map(
          runAs(admin, `ALTER ROLE app PASSWORD '${token}'`),
          () => fs.writeFileSync(DATABASE_TOKEN_FILE, token)
        )
      yield* setToken("first")
      const DATABASE_URL = `postgres://app@127.0.0.1:${endpoint.port}/shop?sslmode=verify-full`
      const { assertOrders, order } = yield* startApplication(
        yield* importBackend("managed", managedSteps.layer, { DATABASE_URL, DATABASE_CA, DATABASE_TOKEN_FILE })
      )
      yield* order("first token")
      yield* setToken("second")
      endpoint.drop()
      yield* order("second token")
      yield* Effect.promise(server.kill)
      endpoint.redirect(standby.port, "keep")
      let connectionsToStandby = 0
      endpoint.onConnection(() => connectionsToStandby++)
      const during = yield* Effect.forkChild(order("during the failover"))
      yield* untilTrue(() => connectionsToStandby >= 5)
      yield* Effect.promise(standby.promote)
      yield* Fiber.join(during)
      yield* assertOrders("first token", "second token", "during the failover")
    }))
})
