/** PostgresBackend behind PgBouncer in transaction mode. The tests are skipped if PgBouncer is not installed. */
import { PgClient } from "@effect/sql-pg"
import { assert, describe, it } from "@effect/vitest"
import { Effect, Fiber, Layer, Redacted, Schema } from "effect"
import { Jobs, PostgresBackend, Tenant, Transaction } from "effect-dgen"
import { caughtUp, emit, Feed, run as runProjection } from "../../server/extensions/projections/feed.ts"
import { clientOf, ISOLATION_LEVELS, tenantLayer } from "../../store/userTransaction/userClient.ts"
import { bytes, get, withDriver, write } from "../../support/driver.ts"
import { withoutFallbackTimers } from "../../support/fallbackTimers.ts"
import { isPgBouncerInstalled, POOL_SIZE, startPooler } from "./pgBouncer.ts"
import { createTables, insertEvents } from "./projectedTable.ts"
import { scopedProxy } from "./proxy.ts"
import { backends, freshSchema, server } from "./support.ts"
import { assertSurvivesFaults } from "./survives.ts"

const skipNote = isPgBouncerInstalled ? "" : " (pgbouncer is not installed)"

const pooler = startPooler(server)

/** The start of the message BackendKeyData, after which comes the process id. */
const KEY_DATA = Buffer.from("K\0\0\0\x0c")

describe(`PostgresBackend through a pooler in transaction mode${skipNote}`, () => {
  const live = isPgBouncerInstalled ? it.live : it.live.skip
  live(
    "no message is lost or duplicated when the pooler is killed and restarted",
    () =>
      Effect.scoped(Effect.flatMap(pooler, ({ restart, url }) =>
        assertSurvivesFaults(
          { url, schema: freshSchema() },
          400,
          [restart, restart]
        ))),
    120_000
  )

  for (
    const [kind, setting] of [
      ["shares prepared statements among its clients", "server_reset_query_always = 0"],
      ["drops prepared statements", "server_reset_query_always = 1"]
    ] as const
  ) {
    live(
      `two stores work through a pooler that looks like a direct connection and ${kind}`,
      () =>
        Effect.gen(function*() {
          const { url } = yield* startPooler(server, "default_pool_size = 1", setting)
          const [{ pid }] = yield* (yield* clientOf(url)).run("SELECT pg_backend_pid() AS pid")
          const proxy = yield* scopedProxy({ port: Number(new URL(url).port), database: server.database })
          let hasPrepared = false
          proxy.onConnection((connection) => {
            connection.onData("requests", (chunk) => void (hasPrepared ||= chunk.includes("effect_dgen.commit(")))
            connection.onData("responses", (chunk) => {
              if (chunk.includes(KEY_DATA)) chunk.writeInt32BE(pid, chunk.indexOf(KEY_DATA) + KEY_DATA.length)
            })
          })
          const stores = [
            ...yield* backends(1, freshSchema(), proxy.url),
            ...yield* backends(1, freshSchema(), proxy.url)
          ]
          // The first store repeats a read before it repeats a commit, and the second does the opposite.
          const read = (index: number) => withDriver(stores[index]!, (driver) => get(driver, "n"))
          yield* Effect.replicateEffect(read(0), 2)
          for (let round = 0; round < 3; round++) {
            for (const [index, store] of stores.entries()) {
              yield* write(store, { op: "add", key: bytes("n"), operand: Uint8Array.of(index + 1) })
            }
          }
          assert.deepStrictEqual([yield* read(0), yield* read(1), hasPrepared], ["\x03", "\x06", true])
        }).pipe(Effect.scoped)
    )
  }

  live("reads, commits and watches also work in session mode", () =>
    Effect.gen(function*() {
      const { url } = yield* startPooler(server, "pool_mode = session", "default_pool_size = 20")
      yield* wake({ url, schema: freshSchema() })
    }).pipe(Effect.scoped))

  /**
   * Checks that a write in one layer fires a watch in another. It repeats because a layer also polls once when it
   * connects.
   */
  const wake = (options: PostgresBackend.Options) =>
    Effect.gen(function*() {
      const layer = Layer.provide(Tenant.layer(["wake"]), Layer.fresh(PostgresBackend.layer(options)))
      const [local, remote] = [yield* Layer.build(layer), yield* Layer.build(Layer.fresh(layer))]
      for (let round = 0; round < 5; round++) {
        const { changed } = yield* Effect.provide(Tenant.transact(Transaction.watch(["key"])), local)
        const waiting = yield* Effect.forkChild(changed, { startImmediately: true })
        yield* Effect.provide(Tenant.transact(Transaction.get(["key"])), remote)
        assert.isUndefined(waiting.pollUnsafe())
        yield* Effect.provide(Tenant.transact(Transaction.set(["key"], Uint8Array.of(round))), remote)
        yield* Fiber.join(waiting)
      }
    }).pipe(Effect.scoped)

  live(
    "a layer behind a pooler detects external commits by polling, or by notifications on a direct connection",
    () =>
      Effect.gen(function*() {
        const { url } = yield* pooler
        yield* withoutFallbackTimers
        yield* wake({ url, schema: freshSchema() })
        yield* wake({ url, schema: freshSchema(), listen: { url: server.url } })
      }).pipe(Effect.scoped)
  )

  live(
    "caller-managed transactions that hold all of a pooler's connections add jobs and commit",
    () =>
      Effect.gen(function*() {
        const { url } = yield* pooler
        const Mails = Jobs.make("mails", { data: Schema.String })
        const clients = yield* Effect.replicateEffect(clientOf(url), POOL_SIZE)
        yield* Effect.gen(function*() {
          for (const level of ISOLATION_LEVELS) {
            for (const { run } of clients) yield* run(`BEGIN ISOLATION LEVEL ${level}`)
            for (const [i, { pg }] of clients.entries()) {
              yield* PostgresBackend.transactWith(pg, Mails.add([level, i], "text"))
            }
            yield* Effect.forEach(clients, ({ run }) => run("COMMIT"), { concurrency: "unbounded" })
          }
          assert.strictEqual((yield* Tenant.transact(Mails.counts)).pending, ISOLATION_LEVELS.length * POOL_SIZE)
        }).pipe(Effect.provide(tenantLayer(freshSchema(), "app", url)))
      }).pipe(Effect.scoped)
  )

  live(
    "a SQL projection commits through a pooler, and leaves no cursor in its sessions",
    () =>
      Effect.gen(function*() {
        const { url } = yield* pooler
        const schema = freshSchema()
        const clients = yield* Effect.replicateEffect(clientOf(url), POOL_SIZE)
        yield* clients[0]!.run(createTables(schema))
        // The pooler's sessions do not share prepared statements.
        const sql = PgClient.layer({ url: Redacted.make(url), prepare: false })
        yield* Effect.gen(function*() {
          yield* runProjection(Layer.provide(Feed.layerProjectionSql("p", insertEvents(schema)), sql))
          for (let event = 0; event < 10; event++) yield* Effect.andThen(emit([event]), caughtUp())
        }).pipe(Effect.scoped, Effect.provide(tenantLayer(schema, "app", url)))
        assert.deepStrictEqual(yield* clients[0]!.run(`SELECT count FROM ${schema}_total`), [{ count: 10 }])
        // Each open transaction occupies another of the pooler's sessions.
        for (const { run } of clients) {
          assert.isEmpty(yield* Effect.andThen(run("BEGIN"), run("SELECT name FROM pg_cursors")))
        }
      }).pipe(Effect.scoped)
  )
})
