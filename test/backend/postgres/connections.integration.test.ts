// @module-tag own-postgres because the tests read the server's log, and block the vacuum of all databases for half a minute.
/**
 * How many sessions a layer has on the server, and what becomes of them when they are blocked or silent. These tests
 * wait for the real time limits of the driver and of PostgreSQL, so they run concurrently, each with its own role.
 */
import { assert, describe, it } from "@effect/vitest"
import { Context, Effect, Fiber, Layer, type Scope } from "effect"
import { Backend, PostgresBackend, Tenant, Transaction } from "effect-dgen"
import * as fs from "node:fs"
import * as path from "node:path"
import { captureLogs } from "../../server/support.ts"
import { get, outcome, put, withDriver, write } from "../../support/driver.ts"
import { freePort } from "../../support/freePort.ts"
import { temporaryFolder } from "../../support/temporary.ts"
import { until, untilTrue } from "../../support/until.ts"
import { isPgBouncerInstalled, startPgBouncer } from "./pgBouncer.ts"
import { scopedProxy } from "./proxy.ts"
import { freshSchema, ownServer, run, session, untilRows } from "./support.ts"
import { scopedServer, setSetting, startServer } from "./throwawayServer.ts"

const server = ownServer()

const LIMIT_WARNING = "allows fewer connections than maxConnections"

/** Creates an ordinary role, whose name is also that of its schema. */
const createRole = Effect.fnUntraced(function*(limit = -1, on = server) {
  const role = freshSchema()
  yield* Effect.promise(() =>
    on.run(`CREATE ROLE ${role} LOGIN CONNECTION LIMIT ${limit}; CREATE SCHEMA AUTHORIZATION ${role}`)
  )
  return role
})

const open = Effect.fnUntraced(function*(role: string, port: number, maxConnections?: number) {
  const logs = captureLogs()
  const options = { host: "127.0.0.1", port, user: role, database: "postgres", schema: role, maxConnections }
  const context = yield* Layer.build(Layer.provide(PostgresBackend.layer(options), logs.layer))
  return { backend: Context.get(context, Backend.Backend), hasReachedLimit: () => logs.count(LIMIT_WARNING) > 0 }
})

/** Starts a pooler with `size` sessions for a role, and returns its port. */
const startPooler = Effect.fnUntraced(function*(role: string, size: number, maxClients = 100) {
  const port = yield* Effect.promise(freePort)
  const configuration = `[databases]\npostgres = host=127.0.0.1 port=${server.port} user=${role}\n[pgbouncer]\n` +
    `listen_addr = 127.0.0.1\nlisten_port = ${port}\nunix_socket_dir =\nauth_type = any\npool_mode = transaction\n` +
    `default_pool_size = ${size}\nmax_client_conn = ${maxClients}\n`
  yield* startPgBouncer(temporaryFolder(), configuration, `postgres://${role}@127.0.0.1:${port}/postgres`)
  return port
})

const sessionsOf = (role: string, condition = "true") =>
  `FROM pg_stat_activity WHERE usename = '${role}' AND ${condition}`

const read = (backend: Backend.Backend["Service"]) => withDriver(backend, (driver) => get(driver, "a"))

/** Opens `count` snapshots, each on its own connection, until the scope closes. */
const holdSnapshots = (backend: Backend.Backend["Service"], count: number) =>
  Effect.acquireRelease(backend.begin, (driver) => Effect.sync(() => driver.close())).pipe(
    Effect.tap((driver) => get(driver, "a")),
    Effect.replicateEffect(count)
  )

/** Runs overlapping transactions that each hold a snapshot for a moment, and checks that all of them commit. */
const assertCommitsUnderLoad = (backend: Backend.Backend["Service"]) =>
  Effect.gen(function*() {
    yield* Tenant.transact(Transaction.clear(["n"]))
    const { changed } = yield* Tenant.transact(Transaction.watch(["n"]))
    const increment = Tenant.transact(Effect.all([Transaction.get(["a"]), Effect.sleep(30), Transaction.add(["n"], 1)]))
    yield* Effect.all(Array.from({ length: 40 }, (_, n) => Effect.delay(increment, 3 * n)), {
      concurrency: "unbounded"
    })
    yield* changed
    assert.strictEqual((yield* Tenant.transact(Transaction.get(["n"])))?.[0], 40)
  }).pipe(Effect.provide(Layer.provide(Tenant.layer(["t"]), Layer.succeed(Backend.Backend, backend))))

type Body = () => Effect.gen.Return<void, unknown, Scope.Scope>

const test = (title: string, body: Body) => it.live(title, () => Effect.gen(body), 120_000)
const testWithPooler = (title: string, body: Body) => isPgBouncerInstalled ? test(title, body) : it.skip(title)

describe.concurrent("the connections of a PostgreSQL layer", () => {
  test("a layer with maxConnections 3 never has more sessions, even under a table lock", function*() {
    // The role's limit equals maxConnections, so a single session too many is refused and logged.
    const role = yield* createRole(3)
    const { backend } = yield* open(role, server.port, 3)
    yield* assertCommitsUnderLoad(backend)
    const blocker = yield* session
    yield* blocker(`BEGIN; LOCK ${role}.data`)
    const both = Effect.all([outcome(write(backend, put("a", "1"))), outcome(read(backend))], { concurrency: 2 })
    assert.notInclude(yield* both, "success")
    const waiting = yield* Effect.forkChild(both)
    yield* untilRows(`SELECT ${sessionsOf(role, "wait_event_type = 'Lock' AND now() - query_start < '15 s'")}`)
    yield* blocker("COMMIT")
    yield* Fiber.join(waiting)
    yield* assertCommitsUnderLoad(backend)
    const log = fs.readFileSync(path.join(server.folder, "server.log"), "utf8")
    assert.isFalse(log.includes(`too many connections for role "${role}"`))
  })

  test("a commit that waits for a synchronous standby keeps its connection slot, and is never cut short", function*() {
    const primary = yield* scopedServer(() => startServer())
    const query = (text: string) => Effect.promise(() => primary.run(text))
    const role = yield* createRole(3, primary)
    const { backend, hasReachedLimit } = yield* open(role, primary.port, 3)
    yield* Effect.promise(() => setSetting(primary, "synchronous_standby_names", "absent"))
    assert.strictEqual(yield* outcome(write(backend, put("a", "1"))), "CommitUnknown")
    const next = yield* Effect.forkChild(write(backend, put("b", "1")))
    // By then the pool has looked at the session, and would have sent the next commit.
    const isOld = `SELECT ${sessionsOf(role, "state = 'active' AND now() - query_start > '22 s'")}`
    yield* until(query(isOld), (rows) => rows.length > 0)
    const committing = yield* query(`SELECT wait_event ${sessionsOf(role, "query LIKE 'CALL%' AND state = 'active'")}`)
    assert.deepStrictEqual(committing, [{ wait_event: "SyncRep" }])
    assert.isUndefined(yield* read(backend))
    yield* Effect.promise(() => setSetting(primary, "synchronous_standby_names", ""))
    yield* Fiber.join(next)
    assert.strictEqual(yield* read(backend), "1")
    assert.isFalse(hasReachedLimit())
  })

  testWithPooler("a blocked commit behind a pooler keeps its session instead of getting another one", function*() {
    const role = yield* createRole()
    const { backend } = yield* open(role, yield* startPooler(role, 10), 3)
    const blocker = yield* session
    yield* blocker(`BEGIN; LOCK ${role}.data IN SHARE MODE`)
    assert.strictEqual(yield* outcome(write(backend, put("a", "1"))), "CommitUnknown")
    const next = yield* Effect.forkChild(write(backend, put("a", "2")))
    yield* untilRows(`SELECT ${sessionsOf(role, "wait_event_type = 'Lock' AND now() - query_start > '22 s'")}`)
    assert.lengthOf(yield* run(`SELECT ${sessionsOf(role, "wait_event_type = 'Lock'")}`), 1)
    yield* blocker("COMMIT")
    yield* Fiber.join(next)
  })

  test("the pool grows again when the limit is raised, and closes the connections that it no longer needs", function*() {
    const role = yield* createRole(2)
    const { backend, hasReachedLimit } = yield* open(role, server.port)
    const holder = yield* Effect.forkChild(Effect.scoped(Effect.forever(Effect.ignore(holdSnapshots(backend, 1)))))
    yield* untilTrue(hasReachedLimit)
    yield* run(`ALTER ROLE ${role} CONNECTION LIMIT -1`)
    yield* untilRows(`SELECT ${sessionsOf(role)} HAVING count(*) >= 7`)
    yield* Fiber.interrupt(holder)
    yield* untilRows(`SELECT ${sessionsOf(role)} HAVING count(*) <= 2`)
  })

  test("connections that fall silent together fail one attempt, and their sessions are ended", function*() {
    const role = yield* createRole()
    const proxy = yield* scopedProxy(server)
    const { backend } = yield* open(role, proxy.port)
    yield* Effect.scoped(holdSnapshots(backend, 7))
    yield* untilRows(`SELECT ${sessionsOf(role, "state <> 'idle'")} HAVING count(*) = 0`)
    const silent = (yield* run(`SELECT pid ${sessionsOf(role)}`)).map(({ pid }) => pid)
    proxy.silence("existing")
    assert.strictEqual(yield* outcome(read(backend)), "Unavailable")
    yield* read(backend)
    yield* write(backend, put("a", "1"))
    yield* untilRows(`SELECT ${sessionsOf(role, `pid IN (${silent})`)} HAVING count(*) = 0`)
  })

  test("a connection that was dropped silently during a long rest fails no attempt", function*() {
    const role = yield* createRole()
    const proxy = yield* scopedProxy(server)
    const { backend } = yield* open(role, proxy.port)
    yield* read(backend)
    yield* untilRows(`SELECT ${sessionsOf(role)} HAVING now() - max(state_change) > '18 s'`)
    proxy.silence("existing")
    yield* write(backend, put("a", "1"))
  })

  testWithPooler("a pooler answers the ping after a long rest, so the connection is used again", function*() {
    const role = yield* createRole()
    const proxy = yield* scopedProxy({ ...server, port: yield* startPooler(role, 2) })
    const { backend } = yield* open(role, proxy.port)
    yield* read(backend)
    yield* untilRows(`SELECT ${sessionsOf(role)} HAVING now() - max(state_change) > '18 s'`)
    const [before] = proxy.connections()
    yield* read(backend)
    assert.include(proxy.connections(), before)
  })

  const assertIdleTransactionsEnd = Effect.fnUntraced(function*(role: string, port: number) {
    const proxy = yield* scopedProxy({ ...server, port })
    const { backend } = yield* open(role, proxy.port)
    yield* holdSnapshots(backend, 2)
    proxy.silence("all")
    yield* untilRows(`SELECT ${sessionsOf(role, "state LIKE 'idle in transaction%'")} HAVING count(*) = 0`)
    proxy.drop()
  })

  test("a client that stops leaves no session idle in a transaction", function*() {
    yield* assertIdleTransactionsEnd(yield* createRole(), server.port)
  })

  testWithPooler("a client that stops behind a pooler leaves no session idle in a transaction", function*() {
    const role = yield* createRole()
    yield* assertIdleTransactionsEnd(role, yield* startPooler(role, 4))
  })

  for (const limit of [1, 2, 6]) {
    test(`a role that is limited to ${limit} connections works, with a warning`, function*() {
      const { backend, hasReachedLimit } = yield* open(yield* createRole(limit), server.port)
      yield* until(assertCommitsUnderLoad(backend), hasReachedLimit)
    })
  }

  testWithPooler("a pooler with one session and three client connections works", function*() {
    const role = yield* createRole()
    const { backend } = yield* open(role, yield* startPooler(role, 1, 3))
    yield* assertCommitsUnderLoad(backend)
  })

  test("a layer that has reached the role's limit leaves a connection to another layer", function*() {
    const role = yield* createRole(6)
    const { backend, hasReachedLimit } = yield* open(role, server.port)
    yield* Effect.forkChild(
      Effect.forever(Effect.ignore(Effect.scoped(Effect.timeout(holdSnapshots(backend, 7), 500))))
    )
    yield* untilTrue(hasReachedLimit)
    const other = yield* Effect.retry(open(role, server.port), { times: 3 })
    yield* until(outcome(write(other.backend, put("a", "1"))), (result) => result === "success")
  })

  test("a layer closes while its connections are silent", function*() {
    const role = yield* createRole()
    const proxy = yield* scopedProxy(server)
    yield* Effect.scoped(Effect.gen(function*() {
      const { backend } = yield* open(role, proxy.port)
      yield* Effect.scoped(holdSnapshots(backend, 3))
      proxy.silence("all")
    }))
  })
})
