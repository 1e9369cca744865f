// @module-tag own-postgres because the tests kill the server.
/** Terminating connections or killing PostgreSQL under load loses nothing, duplicates nothing, and causes no hang. */
import { assert, describe, it } from "@effect/vitest"
import { Effect, Fiber, Layer } from "effect"
import { PostgresBackend, Tenant, Transaction } from "effect-dgen"
import { partitionLockId } from "../../../src/internal/backend/postgres/common/partitions.ts"
import { withoutFallbackTimers } from "../../support/fallbackTimers.ts"
import { inOwnRuntime } from "../../support/ownRuntime.ts"
import { scopedProxy } from "./proxy.ts"
import { freshSchema, ownServer, run, session, untilRows } from "./support.ts"
import { assertSurvivesFaults } from "./survives.ts"

const server = ownServer()

const LIBRARY_SESSIONS = "application_name = 'effect-dgen'"

const terminate = (condition: string) =>
  run(`SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE ${LIBRARY_SESSIONS} AND ${condition}`)

describe("PostgresBackend under connection loss", () => {
  it.live("no message is lost or duplicated when sessions are repeatedly terminated", () =>
    assertSurvivesFaults(
      { url: server.url, schema: freshSchema() },
      400,
      Array.from({ length: 16 }, () => terminate("true"))
    ), 120_000)

  it.live("no message is lost or duplicated when PostgreSQL is killed and restarted", () =>
    assertSurvivesFaults(
      { url: server.url, schema: freshSchema() },
      400,
      Array.from({ length: 2 }, () => Effect.andThen(Effect.promise(server.kill), Effect.promise(server.start)))
    ), 120_000)
})

/** Overwrites a response with an error of the same length, in the words of a server with German messages. */
const overwriteWithPanic = (response: Buffer, code: string): void => {
  response.fill(" ").write(`E....SPANIK\0C${code}\0M`)
  response.writeInt32BE(response.length - 1, 1)
  response.write("\0\0", response.length - 2)
}

describe("PostgresBackend with translated messages", () => {
  it.live.each(["53100", "58030", "40001", "42P01"])(
    "a commit takes effect once if the server has kept it, reports the error %s and closes the connection",
    (code) =>
      Effect.gen(function*() {
        const proxy = yield* scopedProxy(server)
        const schema = freshSchema()
        let phase: "calm" | "armed" | "crashed" = "calm"
        proxy.onConnection((connection) => {
          let isCommitting = false
          connection.onData(
            "requests",
            (chunk) => void (isCommitting = chunk.includes("deposit") && chunk.includes("commit"))
          )
          connection.onData("responses", (chunk) => {
            if (phase !== "armed" || !isCommitting) {
              return
            }
            phase = "crashed"
            overwriteWithPanic(chunk, code)
            setImmediate(connection.drop)
          })
        })
        const deposit = Tenant.transact(Effect.gen(function*() {
          const balance = ((yield* Transaction.get(["deposit"]))?.[0] ?? 0) + 1
          yield* Transaction.set(["deposit"], Uint8Array.of(balance))
          return balance
        }))
        const balances = yield* Effect.all([
          deposit,
          Effect.andThen(
            Effect.sync(() => phase = "armed"),
            deposit
          ),
          deposit
        ])
          .pipe(
            Effect.provide(Layer.provide(Tenant.layer(["bank"]), PostgresBackend.layer({ url: proxy.url, schema })))
          )
        assert.deepStrictEqual([phase, balances], ["crashed", [1, 2, 3]])
      })
  )
})

describe("PostgresBackend with idle_session_timeout", () => {
  it.live("a layer reconnects to commit, read and listen after PostgreSQL closes its idle sessions", () =>
    Effect.gen(function*() {
      yield* withoutFallbackTimers
      yield* run("CREATE ROLE idle_role SUPERUSER LOGIN; ALTER ROLE idle_role SET idle_session_timeout = '100ms'")
      const url = server.url.replace("postgres@", "idle_role@")
      const store = Layer.provide(Tenant.layer(["idle"]), PostgresBackend.layer({ url, schema: freshSchema() }))
      const [local, remote] = [yield* Layer.build(Layer.fresh(store)), yield* Layer.build(Layer.fresh(store))]
      for (let round = 1; round <= 3; round++) {
        const { changed } = yield* Tenant.transact(Transaction.watch(["n"])).pipe(Effect.provide(local))
        const idleSessionsClosed =
          "SELECT WHERE NOT EXISTS (SELECT FROM pg_stat_activity WHERE usename = 'idle_role' AND query NOT LIKE 'LISTEN%')"
        yield* untilRows(idleSessionsClosed)
        yield* Tenant.transact(Transaction.set(["n"], Uint8Array.of(round))).pipe(Effect.provide(remote))
        yield* changed
      }
    }).pipe(Effect.scoped))
})

/** Id of the advisory lock that blocks a session at the point where the test terminates it. */
const BLOCKING_LOCK_ID = 4_711

const blockingTrigger = (schema: string, trigger: string) =>
  `CREATE FUNCTION ${schema}.gate() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN PERFORM pg_advisory_xact_lock_shared(${BLOCKING_LOCK_ID}); ` +
  `RETURN NULL; END $$; ${trigger}`

const commitPhases: ReadonlyArray<readonly [title: string, prepare: (schema: string, partition: bigint) => string]> = [
  ["waits for the partition lock", (_, partition) => `SELECT ${partition} AS gate`],
  [
    "is writing after the conflict check",
    (schema) =>
      blockingTrigger(
        schema,
        `CREATE TRIGGER gate AFTER INSERT OR UPDATE ON ${schema}.data EXECUTE FUNCTION ${schema}.gate()`
      )
  ],
  ["is finishing after its writes", (schema) =>
    blockingTrigger(
      schema,
      `CREATE CONSTRAINT TRIGGER gate AFTER INSERT ON ${schema}.conflict_log DEFERRABLE INITIALLY DEFERRED FOR EACH ROW ` +
        `EXECUTE FUNCTION ${schema}.gate()`
    )]
]

describe("a transaction whose session is terminated", () => {
  const increment = (between: Effect.Effect<unknown, never, Transaction.Transaction> = Effect.void) =>
    Tenant.transact(Effect.gen(function*() {
      const n = (yield* Transaction.get(["n"]))?.[0] ?? 0
      yield* between
      yield* Transaction.get(["other"])
      yield* Transaction.set(["n"], Uint8Array.of(n + 1))
      yield* Transaction.add(["sum"], 1)
    }))
  const values = Tenant.transact(
    Effect.map(
      Effect.all([Transaction.get(["n"]), Transaction.get(["sum"])]),
      (found) => found.map((value) => value?.[0])
    )
  )
  const live = (
    title: string,
    test: (schema: string) => Effect.Effect<unknown, unknown, Tenant.Tenant>
  ) =>
    it.live(title, () => {
      const schema = freshSchema()
      return Effect.gen(function*() {
        yield* increment()
        yield* test(schema)
        assert.deepStrictEqual(yield* values, [2, 2])
      }).pipe(
        Effect.provide(Layer.provide(Tenant.layer(["terminated"]), PostgresBackend.layer({ url: server.url, schema })))
      )
    })

  live(
    "a transaction is applied once when its session is terminated before it begins",
    () => Effect.andThen(terminate("true"), increment())
  )

  live("a transaction is applied once when its session is terminated between its reads", () => {
    let attempts = 0
    return Effect.andThen(
      increment(
        Effect.suspend(() => ++attempts === 1 ? inOwnRuntime(terminate("state = 'idle in transaction'")) : Effect.void)
      ),
      Effect.sync(() => assert.isAbove(attempts, 1))
    )
  })

  for (const [title, prepare] of commitPhases) {
    live(
      `a transaction is applied once when its session is terminated while its commit ${title}`,
      (schema) =>
        Effect.gen(function*() {
          const [{ store }] = yield* run(`SELECT store::text FROM ${schema}.meta`)
          const [{ partition }] = yield* run(
            `SELECT partition FROM ${schema}.conflict_log ORDER BY version DESC LIMIT 1`
          )
          const lock = partitionLockId(store, (partition as Buffer).toString("latin1"))
          const [row] = yield* run(prepare(schema, lock))
          const gate: bigint | string | number = row?.gate ?? BLOCKING_LOCK_ID
          const blocker = yield* session
          yield* blocker(`BEGIN; SELECT pg_advisory_xact_lock(${gate})`)
          const incrementing = yield* Effect.forkChild(increment())
          yield* untilRows(`SELECT 1 FROM pg_stat_activity WHERE ${LIBRARY_SESSIONS} AND wait_event = 'advisory'`)
          yield* terminate("wait_event = 'advisory'")
          yield* run(
            `DROP TRIGGER IF EXISTS gate ON ${schema}.data; DROP TRIGGER IF EXISTS gate ON ${schema}.conflict_log`
          ).pipe(
            Effect.forkChild
          )
          yield* blocker("COMMIT")
          yield* Fiber.join(incrementing)
        }).pipe(Effect.scoped)
    )
  }
})
