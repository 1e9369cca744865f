// @module-tag own-postgres because the tests kill the server and give it a synchronous standby.
/** Nothing is shown before it is durable. A disconnected synchronous standby makes a flush last as long as a test needs. */
import { assert, describe, it } from "@effect/vitest"
import { Deferred, Effect, Exit, Fiber, Layer } from "effect"
import { type Backend, PostgresBackend, Tenant, Transaction, Tuple } from "effect-dgen"
import { afterAll } from "vitest"
import { singleKeyRange } from "../../../src/internal/base/encoding/singleKey.ts"
import { withAttempt } from "../../../src/internal/store/transaction/attempt/service.ts"
import { speculate } from "../../../src/internal/store/transaction/reads/speculation.ts"
import { bytes, commit, get, outcome, put, range, withDriver, write } from "../../support/driver.ts"
import { withoutFallbackTimers } from "../../support/fallbackTimers.ts"
import { freePort } from "../../support/freePort.ts"
import { skipUnless } from "../../support/skipUnless.ts"
import { temporaryFolder } from "../../support/temporary.ts"
import { until } from "../../support/until.ts"
import { untilListening } from "./listening.ts"
import { isPgBouncerInstalled, startPgBouncer } from "./pgBouncer.ts"
import { backends, freshSchema, holdPartitionLock, ownServer, run, session, sessionOn, untilRows } from "./support.ts"
import { scopedServer, startServer, startStandby } from "./throwawayServer.ts"

const server = ownServer()

const standby = await startStandby(server)
afterAll(() => standby.stop())

type Service = Backend.Backend["Service"]

const WAITING = "FROM pg_stat_activity WHERE wait_event = 'SyncRep'"

/** Disconnects the standby until the returned effect runs or the scope closes. */
const disconnectStandby = Effect.as(
  Effect.acquireRelease(Effect.promise(standby.disconnect), () => Effect.promise(standby.reconnect)),
  Effect.promise(standby.reconnect)
)

/** Asserts that more than `others` sessions wait for the standby before the fiber completes. */
const assertWaiting = Effect.fnUntraced(function*(fiber: Fiber.Fiber<unknown, unknown>, others = 0) {
  yield* until(run(`SELECT ${WAITING}`), ({ length }) => length > others || fiber.pollUnsafe() !== undefined)
  assert.isUndefined(fiber.pollUnsafe())
})

/** Starts an effect, and asserts that it waits for the standby in a new session. */
const forkWaiting = Effect.fnUntraced(function*<A, E>(effect: Effect.Effect<A, E>) {
  const before = (yield* run(`SELECT pid ${WAITING}`)).length
  const fiber = yield* Effect.forkChild(effect)
  yield* assertWaiting(fiber, before)
  return fiber
})

/** Ends every wait for the standby with `pg_cancel_backend` or `pg_terminate_backend`. */
const endWaits = Effect.fnUntraced(function*(how: "cancel" | "terminate") {
  const ended = (yield* run(`SELECT pid, query_start::text, pg_${how}_backend(pid) ${WAITING}`))
    .map(({ pid, query_start }) => `(${pid}, '${query_start}')`)
  yield* untilRows(`SELECT WHERE NOT EXISTS (SELECT ${WAITING} AND (pid, query_start::text) IN (${ended}))`)
})

/** Reads in a transaction without writes. */
const read = <A, E>(backend: Service, reads: (driver: Backend.DriverTransaction) => Effect.Effect<A, E>) =>
  withDriver(backend, (driver) => Effect.tap(reads(driver), () => commit(driver, [])))

/** Watches a key, and waits until the backend layer receives notifications. */
const watch = Effect.fnUntraced(function*(backend: Service, key: string) {
  const fired = Deferred.makeUnsafe<void>()
  const fire = () => void Deferred.doneUnsafe(fired, Exit.void)
  const watches = [{ key: bytes(key), fire, fail: () => {}, onCancel: undefined }]
  yield* untilListening(
    withDriver(backend, (driver) => Effect.andThen(get(driver, key), commit(driver, [], { watches })))
  )
  return fired
})

/** Checks that a commit whose wait is cancelled is unknown, and that a reader of it waits for the standby. */
const assertCancelledWaitIsUnknown = Effect.fnUntraced(function*(writer: Service, reader: Service) {
  const reconnect = yield* disconnectStandby
  const result = yield* forkWaiting(outcome(write(writer, put("a", "1"))))
  yield* endWaits("cancel")
  assert.strictEqual(yield* Fiber.join(result), "CommitUnknown")
  const value = yield* forkWaiting(read(reader, (driver) => get(driver, "a")))
  yield* reconnect
  assert.strictEqual(yield* Fiber.join(value), "1")
})

/** Builds a tenant layer with its own connections, and returns a function that provides it. */
const tenantOn = (schema: string, url = server.url) =>
  Effect.map(
    Layer.build(Layer.fresh(Layer.provide(Tenant.layer(["app"]), PostgresBackend.layer({ url, schema })))),
    (context) => <A, E>(effect: Effect.Effect<A, E, Tenant.Tenant>) => Effect.provide(effect, context)
  )

const stored = Effect.map(Transaction.get(["n"]), (value) => value?.[0] ?? 0)
const increment = Effect.flatMap(stored, (n) => Effect.as(Transaction.set(["n"], Uint8Array.of(n + 1)), n + 1))

describe("early release of the commit lock", () => {
  it.live("commits of several layers wait for one flush together, and nothing that they wrote is shown before it", () =>
    Effect.gen(function*() {
      yield* withoutFallbackTimers
      const schema = freshSchema()
      const [first, second, watcher, ...readers] = yield* backends(5, schema)
      yield* write(readers[0]!, put("other", "old"))
      const fired = yield* watch(watcher!, "a")
      const releaseLock = yield* holdPartitionLock(schema)
      const reconnect = yield* disconnectStandby
      const commits = []
      for (const [backend, value] of [[first!, "1"], [second!, "2"]] as const) {
        commits.push(yield* Effect.forkChild(write(backend, put("a", value))))
        yield* untilRows(`SELECT FROM pg_locks WHERE NOT granted HAVING count(*) = ${commits.length}`)
      }
      yield* releaseLock
      yield* untilRows(`SELECT ${WAITING} AND query LIKE '%.commit(%' HAVING count(*) = 2`)
      assert.isEmpty(yield* run("SELECT FROM pg_locks WHERE locktype = 'advisory'"))

      assert.strictEqual(yield* read(readers[0]!, (driver) => get(driver, "other")), "old")
      const laterRead = yield* forkWaiting(
        read(readers[0]!, (driver) => Effect.andThen(get(driver, "other"), get(driver, "a")))
      )
      const rangeRead = yield* forkWaiting(read(readers[1]!, (driver) => range(driver, "a", "b")))
      assert.isFalse(commits.some((fiber) => fiber.pollUnsafe() !== undefined) || (yield* Deferred.isDone(fired)))

      yield* reconnect
      const [earlier, later] = yield* Fiber.joinAll(commits)
      assert.isBelow(Buffer.compare(earlier!, later!), 0)
      assert.strictEqual(yield* Fiber.join(laterRead), "2")
      assert.deepStrictEqual(yield* Fiber.join(rangeRead), [["a", "2"]])
      yield* Deferred.await(fired)
    }))

  it.live("an error after the lock was released leaves the result unknown", () =>
    Effect.gen(function*() {
      const schema = freshSchema()
      const [first, second] = yield* backends(2, schema)
      yield* write(first!, put("a", "1"))
      yield* run(`ALTER SEQUENCE ${schema}.flush MINVALUE 2 START 2 RESTART`)
      const releaseLock = yield* holdPartitionLock(schema)
      const result = yield* Effect.forkChild(outcome(write(second!, put("a", "2"))))
      yield* Effect.andThen(untilRows("SELECT FROM pg_locks WHERE NOT granted"), releaseLock)
      assert.strictEqual(yield* Fiber.join(result), "CommitUnknown")
    }))
})

describe("a wait for a synchronous standby that ends without an answer", () => {
  for (const how of ["cancel", "terminate"] as const) {
    it.live(`a commit whose wait is ended by pg_${how}_backend is unknown, and fires no watch until it is replicated`, () =>
      Effect.gen(function*() {
        yield* withoutFallbackTimers
        const schema = freshSchema()
        yield* run(`CREATE ROLE ${schema} SUPERUSER LOGIN; ALTER ROLE ${schema} SET client_min_messages = error`)
        const [writer, watcher] = yield* backends(2, schema, server.url.replace("postgres@", `${schema}@`))
        const fired = yield* watch(watcher!, "a")
        const reconnect = yield* disconnectStandby
        const result = yield* forkWaiting(outcome(write(writer!, put("a", "1"))))
        yield* endWaits(how)
        assert.strictEqual(yield* Fiber.join(result), "CommitUnknown")
        yield* untilRows(`SELECT ${WAITING}`)
        assert.isFalse(yield* Deferred.isDone(fired))
        yield* Effect.andThen(reconnect, Deferred.await(fired))
      }))
  }

  it.live("neither the retry, a reader, a failing body nor transactWith reports the commit until it is replicated", () =>
    Effect.gen(function*() {
      const schema = freshSchema()
      const [writer, ...readers] = yield* Effect.replicateEffect(tenantOn(schema), 7)
      for (const provide of [writer!, ...readers]) yield* provide(Tenant.transact(stored))
      const [succeeding, failing] = [yield* session, yield* session]
      yield* Effect.andThen(succeeding("BEGIN"), failing("BEGIN"))
      const reconnect = yield* disconnectStandby
      const written = yield* forkWaiting(writer!(Tenant.transact(increment)))
      // The second wait is that of the retry, which has found the commit marker.
      for (let waits = 0; waits < 2; waits++) {
        yield* endWaits("cancel")
        yield* assertWaiting(written)
      }
      const fail = Effect.flatMap(stored, Effect.fail)
      const predicted = withAttempt((tx) => {
        speculate(tx, singleKeyRange(Tuple.pack(["n"], tx.keyspace.userPrefix)), Uint8Array.of(1))
        return stored
      })
      const results = [
        written,
        yield* forkWaiting(readers[5]!(Tenant.transact(predicted))),
        yield* forkWaiting(readers[0]!(Tenant.transact(stored))),
        yield* forkWaiting(readers[1]!(Effect.flip(Tenant.transact(fail)))),
        yield* forkWaiting(readers[2]!(PostgresBackend.transactWith(succeeding.client, stored))),
        yield* forkWaiting(readers[3]!(Effect.flip(PostgresBackend.transactWith(failing.client, fail)))),
        yield* forkWaiting(
          readers[4]!(Effect.as(Effect.exit(Tenant.transact(Effect.andThen(stored, Effect.interrupt))), 1))
        )
      ]
      assert.isUndefined(written.pollUnsafe())
      yield* reconnect
      for (const fiber of results) assert.strictEqual(yield* Fiber.join<unknown, unknown>(fiber), 1)
    }))

  for (const isolation of ["READ COMMITTED", "REPEATABLE READ"]) {
    it.live(`a caller-managed commit at ${isolation} is not shown while its cancelled wait leaves it unreplicated`, () =>
      Effect.gen(function*() {
        const schema = freshSchema()
        const [provide, reader] = yield* Effect.replicateEffect(tenantOn(schema), 2)
        yield* reader!(Tenant.transact(stored))
        const [writing, reading] = [yield* session, yield* session]
        yield* Effect.andThen(writing(`BEGIN ISOLATION LEVEL ${isolation}`), reading("BEGIN"))
        yield* provide!(PostgresBackend.transactWith(writing.client, increment))
        const reconnect = yield* disconnectStandby
        const committed = yield* forkWaiting(writing("COMMIT"))
        yield* Effect.andThen(endWaits("cancel"), Fiber.join(committed))
        const results = [
          yield* forkWaiting(provide!(PostgresBackend.transactWith(reading.client, stored))),
          yield* forkWaiting(reader!(Tenant.transact(stored)))
        ]
        yield* reconnect
        assert.deepStrictEqual(yield* Fiber.joinAll(results), [1, 1])
      }))
  }

  it.live.skipIf(!isPgBouncerInstalled)(
    "a cancelled wait is also an unknown commit behind PgBouncer, for a role without special rights",
    () =>
      Effect.gen(function*() {
        const schema = freshSchema()
        yield* run(
          `CREATE ROLE ${schema} LOGIN; CREATE SCHEMA AUTHORIZATION ${schema}; ` +
            `ALTER ROLE ${schema} SET default_transaction_isolation = serializable; ` +
            `ALTER ROLE ${schema} SET synchronous_commit = off; ALTER ROLE ${schema} SET client_min_messages = error`
        )
        const port = yield* Effect.promise(freePort)
        const url = `postgres://${schema}@127.0.0.1:${port}/postgres`
        const configuration =
          `[databases]\npostgres = host=127.0.0.1 port=${server.port} user=${schema}\n[pgbouncer]\n` +
          `listen_addr = 127.0.0.1\nlisten_port = ${port}\nunix_socket_dir =\nauth_type = any\npool_mode = transaction\n`
        yield* startPgBouncer(temporaryFolder(), configuration, url)
        const [writer, reader] = yield* backends(2, schema, url)
        yield* assertCancelledWaitIsUnknown(writer!, reader!)
      })
  )

  it.live("commits and reads wait for the standby in sessions with synchronous_commit = local", () =>
    Effect.gen(function*() {
      const [writer, reader] = yield* backends(
        2,
        freshSchema(),
        `${server.url}?options=-c%20synchronous_commit%3Dlocal`
      )
      yield* assertCancelledWaitIsUnknown(writer!, reader!)
    }))

  it.live("replicated data can be read while the standby is away", () =>
    Effect.gen(function*() {
      const [writer, reader] = yield* backends(2)
      yield* write(writer!, put("a", "1"))
      yield* disconnectStandby
      assert.strictEqual(yield* read(reader!, (driver) => get(driver, "a")), "1")
    }))

  it.live("a commit that survives a crash of the primary is not reported until the standby is back", () =>
    Effect.gen(function*() {
      const writer = yield* tenantOn(freshSchema())
      yield* writer(Tenant.transact(stored))
      const reconnect = yield* disconnectStandby
      const written = yield* forkWaiting(writer(Tenant.transact(increment)))
      yield* Effect.andThen(Effect.promise(server.kill), Effect.promise(server.start))
      // The first wait only starts the new incarnation, so the caller must still be waiting after it.
      for (let waits = 0; waits < 2; waits++) {
        yield* Effect.andThen(assertWaiting(written), endWaits("cancel"))
      }
      yield* reconnect
      assert.deepStrictEqual([yield* Fiber.join(written), yield* writer(Tenant.transact(stored))], [1, 1])
    }))
})

it.live("transactWith leaves synchronous_commit off, and what a reader has seen of its commit survives a crash", () =>
  Effect.gen(function*() {
    skipUnless("signals")
    const primary = yield* scopedServer(() => startServer(["bgwriter_lru_maxpages=0", "autovacuum=off"]))
    const provide = yield* tenantOn(freshSchema(), primary.url)
    const app = yield* sessionOn(primary.url)
    yield* provide(Tenant.transact(stored))
    // Only the WAL writer would flush an asynchronous commit by itself.
    const { rows: [{ pid }] } = yield* app("SELECT pid FROM pg_stat_activity WHERE backend_type = 'walwriter'")
    yield* until(
      app(`SELECT FROM pg_stat_activity WHERE wait_event = 'WalWriterMain'`),
      ({ rowCount }) => rowCount === 1
    )
    process.kill(pid, "SIGSTOP")
    yield* app("BEGIN; SET LOCAL synchronous_commit = off")
    yield* provide(PostgresBackend.transactWith(app.client, increment))
    yield* app("SET CONSTRAINTS ALL IMMEDIATE")
    assert.deepStrictEqual((yield* app("SHOW synchronous_commit")).rows, [{ synchronous_commit: "off" }])
    yield* app("COMMIT")
    assert.strictEqual(yield* provide(Tenant.transact(stored)), 1)
    yield* Effect.andThen(Effect.promise(primary.kill), Effect.promise(primary.start))
    assert.strictEqual(yield* provide(Tenant.transact(stored)), 1)
  }))
