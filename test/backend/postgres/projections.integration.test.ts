/** `layerProjectionSql` applies each event to the application's tables exactly once. */
import type { PgClient } from "@effect/sql-pg"
import { assert, describe } from "@effect/vitest"
import { Effect, Layer, Logger, Schedule, Stream } from "effect"
import { Admin, MemoryBackend, PostgresBackend, Tenant } from "effect-dgen"
import { SqlClient } from "effect/sql"
import { spawn } from "node:child_process"
import * as path from "node:path"
import type { SqlProjectionOptions } from "../../../src/internal/server/definition/types/projections.ts"
import {
  type Batch,
  caughtUp,
  emit,
  Feed,
  range,
  run,
  status,
  untilAttempts
} from "../../server/extensions/projections/feed.ts"
import { live, tenantLayer } from "../../store/userTransaction/userClient.ts"
import { skipUnless } from "../../support/skipUnless.ts"
import { untilStopped } from "../../support/stoppedProcess.ts"
import { until, untilTrue } from "../../support/until.ts"
import { createTables, insertEvents, sqlLayer } from "./projectedTable.ts"
import { type ProxiedConnection, scopedProxy } from "./proxy.ts"
import { run as query, server, uniqueName, untilRows, urlOfDatabase } from "./support.ts"

type Handler = (batch: Batch) => Effect.Effect<unknown, unknown, SqlClient.SqlClient>

const start = (
  handler: Handler,
  options: SqlProjectionOptions<SqlClient.SqlClient> = {},
  url = server.url
) => run(Layer.provide(Feed.layerProjectionSql("p", handler, options), [sqlLayer(url), Logger.layer([])]))

const projected = (schema: string) =>
  Effect.map(query(`SELECT event FROM ${schema}_events ORDER BY id`), (rows) => rows.map(({ event }) => event))

const assertProjected = Effect.fnUntraced(function*(schema: string, events: ReadonlyArray<number>) {
  yield* caughtUp()
  assert.deepStrictEqual(yield* projected(schema), [...events])
})

const test: typeof live = (title, body) =>
  live(title, (schema) => Effect.andThen(query(createTables(schema)), body(schema)))

const startChild = (schema: string, signal: NodeJS.Signals) =>
  Effect.acquireRelease(
    Effect.sync(() =>
      spawn(process.execPath, [path.join(import.meta.dirname, "projectionChild.ts"), server.url, schema, signal], {
        stdio: ["ignore", "ignore", "inherit"]
      })
    ),
    (child) => Effect.sync(() => child.kill("SIGKILL"))
  )

describe("layerProjectionSql", () => {
  test("a SQL projection rolls back the statements of a batch that fails", (schema) =>
    Effect.gen(function*() {
      let runs = 0
      const invalid = Effect.flatMap(SqlClient.SqlClient, (sql) => sql`SELECT 1 / 0`)
      const endings = [Effect.void, invalid, Effect.void, Effect.die("a defect")]
      yield* emit(range(0, 20))
      const handler: Handler = (batch) => Effect.andThen(insertEvents(schema)(batch), endings[runs++] ?? Effect.void)
      yield* start(handler, { batchSize: 4 })
      yield* assertProjected(schema, range(0, 20))
    }))

  const catching: Record<string, (insert: (event: number) => Effect.Effect<unknown, unknown>) => Handler> = {
    "one after the other": (insert) => (batch) => Effect.forEach(batch, ({ event }) => Effect.ignore(insert(event))),
    "concurrently": (insert) => (batch) =>
      Effect.forEach(batch, ({ event }) => Effect.ignoreCause(insert(event)), { concurrency: "unbounded" }),
    "inside and outside a nested transaction": (insert) => (batch) =>
      SqlClient.SqlClient.use((sql) =>
        Effect.forEach(batch, ({ event }) =>
          event % 2 === 0
            ? sql.withTransaction(Effect.ignore(insert(event)))
            : Effect.ignore(sql.withTransaction(insert(event))))
      )
  }
  for (const [how, makeHandler] of Object.entries(catching)) {
    test(`a SQL projection skips the events whose errors it catches, ${how}`, (schema) =>
      Effect.gen(function*() {
        const sql = yield* SqlClient.SqlClient
        yield* query(`ALTER TABLE ${schema}_events ADD CHECK (event NOT IN (2, 5, 9))`)
        yield* emit(range(0, 10))
        const handler = makeHandler((event) => sql`INSERT INTO ${sql(`${schema}_events`)} (event) VALUES (${event})`)
        const layer = Feed.layerProjectionSql("p", handler, { batchSize: 5, retry: Schedule.recurs(0) })
        yield* run(Layer.provide(layer, Layer.succeed(SqlClient.SqlClient, sql)))
        yield* caughtUp()
        assert.sameMembers(yield* projected(schema), [0, 1, 3, 4, 6, 7, 8])
      }).pipe(Effect.provide(sqlLayer(server.url))))
  }

  test("a SQL projection whose handler changes to a role without privileges stores its cursor", (schema) =>
    Effect.gen(function*() {
      const setRole = SqlClient.SqlClient.use((sql) => sql`SET LOCAL ROLE pg_monitor`)
      yield* emit([1])
      yield* start((batch) => Effect.andThen(insertEvents(schema)(batch), setRole))
      yield* assertProjected(schema, [1])
    }))

  const mistakes: Record<string, readonly [(sql: SqlClient.SqlClient) => Effect.Effect<unknown, unknown>, RegExp]> = {
    "commits by itself": [(sql) => sql`COMMIT`, /must not end/],
    "commits after a comment": [(sql) => sql`/* billing */ COMMIT`, /must not end/],
    "commits without the SqlClient": [
      (sql) => (sql as unknown as PgClient.PgClient).queryTextValues("COMMIT"),
      /has ended/
    ],
    "makes its transaction read-only": [(sql) => sql`SET TRANSACTION READ ONLY`, /READ ONLY/],
    "fails with the code of a lost connection": [
      (sql) => sql`DO 'BEGIN RAISE SQLSTATE ''08001'' USING MESSAGE = ''no foreign server''; END'`,
      /no foreign server/
    ],
    "catches the error of a stream": [(sql) => Effect.ignore(Stream.runDrain(sql`SELECT 1 / 0`.stream)), /savepoint/]
  }
  for (const [mistake, [make, message]] of Object.entries(mistakes)) {
    test(`a SQL projection whose handler ${mistake} uses its retry schedule and commits nothing`, (schema) =>
      Effect.gen(function*() {
        let steps = 0
        const retry = Schedule.tap(Schedule.spaced("1 hour"), () => Effect.sync(() => steps++))
        yield* emit([1])
        yield* start((batch) => Effect.andThen(insertEvents(schema)(batch), SqlClient.SqlClient.use(make)), { retry })
        assert.match((yield* untilAttempts(1)).message, message)
        assert.deepStrictEqual([steps, yield* projected(schema)], [1, []])
      }))
  }

  test("a SQL projection does not use its retry schedule when its session is terminated or deadlocked", (schema) =>
    Effect.gen(function*() {
      const faults = [
        "SELECT pg_terminate_backend(pg_backend_pid())",
        "DO 'BEGIN RAISE SQLSTATE ''40P01''; END'",
        "DO 'BEGIN RAISE SQLSTATE ''40001''; END'"
      ]
      const fault = SqlClient.SqlClient.use((sql) => Effect.orDie(sql.unsafe(faults.shift() ?? "SELECT")))
      yield* emit([1, 2])
      yield* start((batch) => Effect.andThen(insertEvents(schema)(batch), fault), { retry: Schedule.recurs(0) })
      yield* assertProjected(schema, [1, 2])
      assert.isEmpty(faults)
    }))

  const blockers = {
    "ends its session": "SELECT pg_terminate_backend(pg_backend_pid())",
    "always conflicts": "DO 'BEGIN RAISE SQLSTATE ''40001''; END'"
  }
  for (const [how, statement] of Object.entries(blockers)) {
    test(`a SQL projection isolates an event that ${how}, so that it can be skipped`, (schema) =>
      Effect.gen(function*() {
        const fault = SqlClient.SqlClient.use((sql) => sql.unsafe(statement))
        yield* emit(range(0, 4))
        const handler: Handler = (batch) => batch.some(({ event }) => event === 2) ? fault : insertEvents(schema)(batch)
        yield* start(handler, { retry: Schedule.recurs(0) })
        const { lastError } = yield* until(status(), ({ lastError }) => lastError?.event !== undefined)
        assert.isFalse(lastError!.hasStopped)
        yield* Tenant.transact(Admin.projections.skip("Feed", "p", lastError!.event!.cursor))
        yield* assertProjected(schema, [0, 1, 3])
      }))
  }

  test("a SQL projection reports a deferred constraint that fails its COMMIT", (schema) =>
    Effect.gen(function*() {
      yield* query(`ALTER TABLE ${schema}_events ADD CONSTRAINT ${schema}_once UNIQUE (event) INITIALLY DEFERRED`)
      yield* emit([1, 2, 2])
      yield* start(insertEvents(schema))
      yield* until(projected(schema), (events) => events.length === 2)
      assert.include((yield* untilAttempts(1)).message, `${schema}_once`)
      yield* query(`ALTER TABLE ${schema}_events DROP CONSTRAINT ${schema}_once`)
      yield* assertProjected(schema, [1, 2, 2])
    }))

  test("a SQL projection applies each event once when its process is killed inside a transaction", (schema) =>
    Effect.gen(function*() {
      skipUnless("signals")
      yield* emit(range(0, 10))
      const child = yield* startChild(schema, "SIGKILL")
      yield* untilTrue(() => child.signalCode !== null)
      assert.deepStrictEqual(yield* projected(schema), range(0, 4))
      yield* start(insertEvents(schema))
      yield* assertProjected(schema, range(0, 10))
    }))

  test("a SQL projection takes over from a stopped process that holds row locks, which then commits nothing", (schema) =>
    Effect.gen(function*() {
      skipUnless("signals", "ps")
      yield* emit(range(0, 10))
      const child = yield* startChild(schema, "SIGSTOP")
      yield* untilRows(`SELECT FROM ${schema}_events_id_seq WHERE last_value = 6`)
      yield* untilStopped(child)
      const stop = yield* start(insertEvents(schema))
      yield* assertProjected(schema, range(0, 10))
      child.kill("SIGCONT")
      yield* stop
      yield* emit([10])
      yield* assertProjected(schema, range(0, 11))
    }))

  const faults: Record<string, (connection: ProxiedConnection) => void> = {
    "its COMMIT is lost": (connection) => connection.drop(),
    "the answer to its COMMIT is lost": (connection) => {
      connection.silence("responses")
      connection.onData("responses", () => connection.drop())
    },
    "its connection stops responding at the COMMIT": (connection) => connection.silence()
  }
  for (const [fault, inject] of Object.entries(faults)) {
    test(`a SQL projection applies each event once when ${fault}`, (schema) =>
      Effect.gen(function*() {
        const proxy = yield* scopedProxy(server)
        let [runs, injected] = [0, 0]
        let isArmed = false
        // The transaction's last statement before its COMMIT stages the cursor.
        proxy.onConnection((connection) =>
          connection.onData("requests", (chunk) => {
            if (isArmed && ++injected === 1) inject(connection)
            isArmed = runs === 2 && injected === 0 && chunk.includes("stage_call")
          })
        )
        yield* emit(range(0, 8))
        const handler: Handler = (batch) => Effect.map(insertEvents(schema)(batch), () => runs++)
        yield* start(handler, { batchSize: 2, timeout: "2 seconds" }, proxy.url)
        yield* assertProjected(schema, range(0, 8))
        assert.strictEqual(injected, 1)
        proxy.drop()
      }))
  }

  test("a SQL projection does not commit the events of a server that is killed during its batch", (schema) =>
    Effect.gen(function*() {
      const killOnce = yield* Effect.cached((yield* Feed.client({ tuid: ["erased"] })).kill)
      yield* emit([0], "erased")
      yield* emit([1], "kept")
      yield* start((batch) => Effect.andThen(insertEvents(schema)(batch), killOnce), { retry: Schedule.recurs(0) })
      yield* assertProjected(schema, [1])
    }))

  test("a SQL projection erases the rows of a purged server exactly once, before the next server's", (schema) =>
    Effect.gen(function*() {
      let runs = 0
      const onDelete = Effect.fnUntraced(function*() {
        const sql = yield* SqlClient.SqlClient
        yield* sql`DELETE FROM ${sql(`${schema}_events`)} WHERE event < 10`
        yield* sql`INSERT INTO ${sql(`${schema}_events`)} (event) VALUES (100)`
        if (++runs === 1) return yield* Effect.fail("after its statements")
      })
      const stop = yield* start(insertEvents(schema), { onDelete })
      yield* Effect.all([emit([0], "erased"), emit([10], "kept"), caughtUp(), stop])
      yield* Effect.all([emit([1], "erased"), Feed.purge({ prefix: ["erased"] }), emit([2], "erased")])
      yield* start(insertEvents(schema), { onDelete })
      yield* assertProjected(schema, [10, 100, 2])
    }))

  test("a reset in the SQL transaction that empties the tables rebuilds them while two processes run", (schema) =>
    Effect.gen(function*() {
      const sql = yield* SqlClient.SqlClient
      yield* start(insertEvents(schema), { batchSize: 3 })
      yield* Effect.provide(start(insertEvents(schema), { batchSize: 3 }), yield* Layer.build(tenantLayer(schema)))
      for (let round = 0; round < 4; round++) {
        yield* emit(range(10 * round, 10 * round + 10))
        yield* sql.withTransaction(Effect.andThen(
          sql`TRUNCATE ${sql(`${schema}_events`)}`,
          PostgresBackend.transactWith(sql, Admin.projections.reset("Feed", "p"))
        ))
      }
      yield* assertProjected(schema, range(0, 40))
    }).pipe(Effect.provide(sqlLayer(server.url))))

  test("a SQL projection is rejected on another store, and with a client for another database", (schema) =>
    Effect.gen(function*() {
      yield* query(`CREATE DATABASE ${uniqueName(schema)}`)
      const otherDatabase = yield* Effect.flip(start(() => Effect.void, {}, urlOfDatabase(uniqueName(schema))))
      assert.match(otherDatabase.message, /projection "p".*one PostgreSQL database.*different store/)
      assert.isEmpty((yield* Tenant.transact(Admin.projections.list())).items)
      const memory = Layer.provide(Tenant.layer(["app"]), MemoryBackend.layer)
      const otherStore = yield* Effect.flip(Effect.provide(start(() => Effect.void), memory))
      assert.match(otherStore.message, /projection "p".*but the store is memory/i)
    }))
})
