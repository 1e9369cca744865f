/** The work of a commit besides its writes: pruning and reading the conflict log, groups, and the WAL flush. */
import { assert, describe, it } from "@effect/vitest"
import { Effect, Layer } from "effect"
import { type Backend, PostgresBackend, Tenant, Transaction } from "effect-dgen"
import { bytes, commit, get, outcome, point, put, withDriver, write } from "../../support/driver.ts"
import { backends, freshSchema, run, server, session, uniqueName, untilRows } from "./support.ts"

const ASYNC_ROLE = uniqueName("async_role")

const ageConflictLog = (schema: string) =>
  run(`UPDATE ${schema}.conflict_log SET committed_at = committed_at - interval '1 minute'`)

/** Counts the conflict log rows of the partition with the latest commit. */
const countLogRows = (schema: string) =>
  Effect.map(
    run(
      `SELECT FROM ${schema}.conflict_log WHERE partition = (SELECT partition FROM ${schema}.conflict_log ORDER BY version DESC LIMIT 1)`
    ),
    (rows) => rows.length
  )

const add = (key: string, ...operand: Array<number>): Backend.Mutation => ({
  op: "add",
  key: bytes(key),
  operand: Uint8Array.from(operand)
})

describe("the PostgreSQL conflict log", () => {
  it.live("short-lived layers prune the conflict log up to its newest expired row", () =>
    Effect.gen(function*() {
      const schema = freshSchema()
      const once = Effect.scoped(Effect.flatMap(backends(1, schema), ([backend]) => write(backend!, put("a", "1"))))
      yield* Effect.replicateEffect(Effect.andThen(once, ageConflictLog(schema)), 4)
      assert.strictEqual(yield* countLogRows(schema), 2)
    }))

  it.live("a commit succeeds at every size at which its conflict log row nearly fills a page", () =>
    Effect.gen(function*() {
      const [backend] = yield* backends(1)
      // A page has 8,192 bytes. The cleared range adds short arrays to the row, whose size PostgreSQL underestimates.
      const clearRange: Backend.Mutation = { op: "clearRange", begin: bytes("aaaa"), end: bytes("bbbb") }
      for (let length = 7_700; length <= 8_200; length += 4) {
        yield* write(backend!, clearRange, put("k".repeat(length), "1"))
      }
    }))

  it.live("caller-managed transactions prune the conflict log", () => {
    const schema = freshSchema()
    return Effect.gen(function*() {
      const userSession = yield* session
      const set = PostgresBackend.transactWith(userSession.client, Transaction.set(["a"], bytes("1")))
      yield* Effect.replicateEffect(
        Effect.all([ageConflictLog(schema), userSession("BEGIN"), set, userSession("COMMIT")]),
        4
      )
      assert.strictEqual(yield* countLogRows(schema), 2)
    }).pipe(Effect.provide(Layer.provide(Tenant.layer(["log"]), PostgresBackend.layer({ url: server.url, schema }))))
  })

  it.live("a commit that follows a concurrent commit does not scan the whole conflict log", () =>
    Effect.gen(function*() {
      const schema = freshSchema()
      const rows = 5_000
      yield* Effect.scoped(Effect.gen(function*() {
        const [backend] = yield* backends(1, schema)
        const interleavedCommit = withDriver(backend!, (driver) =>
          Effect.all([
            get(driver, "a"),
            write(backend!, put("b", "1")),
            commit(driver, [put("a", "1")], { reads: [point("a")] })
          ]))
        // PostgreSQL caches the query plans while the log is still short.
        yield* Effect.replicateEffect(interleavedCommit, 5)
        yield* run(
          `INSERT INTO ${schema}.conflict_log (partition, version, committed_at) ` +
            `SELECT '', n, now() + interval '1 hour' FROM generate_series(100, ${rows}) n`
        )
        yield* Effect.replicateEffect(interleavedCommit, 5)
      }))
      // A session reports its statistics when it ends.
      yield* untilRows("SELECT FROM this_database.sessions WHERE application_name = 'effect-dgen' HAVING count(*) = 0")
      const [{ read }] = yield* untilRows(
        `SELECT idx_tup_read::int AS read FROM pg_stat_user_indexes WHERE relid = '${schema}.conflict_log'::regclass AND idx_scan > 0`
      )
      assert.isBelow(read, rows)
    }))
})

describe("group commit on PostgreSQL", () => {
  const cases: ReadonlyArray<readonly [string, ReadonlyArray<ReadonlyArray<Backend.Mutation>>, string]> = [
    ["atomic additions with a carry", [[add("n", 255, 0)], [add("n", 255, 0)], [add("n", 255, 255)]], "\xfd\x01"],
    ["atomic additions of different lengths", [[add("n", 255, 1)], [add("n", 2)], [add("n", 1, 1)]], "\x02\x01"],
    [
      "a write after atomic additions and other writes",
      [[put("a", "1")], [put("a", "2"), add("n", 1)], [add("n", 1)], [put("n", "x")]],
      "x"
    ]
  ]
  for (const [title, requests, expected] of cases) {
    it.live(`a group commit of ${title} has the same result as separate commits`, () =>
      Effect.gen(function*() {
        const [backend] = yield* backends(1)
        yield* Effect.forEach(requests, (mutations) => write(backend!, ...mutations), { concurrency: "unbounded" })
        assert.strictEqual(yield* withDriver(backend!, (driver) => get(driver, "n")), expected)
      }))
  }
})

describe("commit durability on PostgreSQL", () => {
  it.live("a read of data that may not be durable fails if the incarnation ends before that is confirmed", () =>
    Effect.gen(function*() {
      const schema = freshSchema()
      const [writer, reader] = yield* backends(2, schema)
      yield* write(writer!, put("a", "1"))
      yield* run(`UPDATE ${schema}.conflict_log SET is_durable = false`)
      const read = withDriver(reader!, (driver) =>
        get(driver, "a").pipe(
          Effect.andThen(run(`DELETE FROM ${schema}.incarnation`)),
          Effect.andThen(() => commit(driver, []))
        ))
      assert.strictEqual(yield* outcome(read), "Unavailable")
    }))

  it.live("a commit waits for the WAL flush even if the role has synchronous_commit off", () =>
    Effect.gen(function*() {
      const schema = freshSchema()
      yield* run(`CREATE ROLE ${ASYNC_ROLE} SUPERUSER LOGIN; ALTER ROLE ${ASYNC_ROLE} SET synchronous_commit = off`)
      const [backend] = yield* backends(1, schema, server.url.replace("postgres@", `${ASYNC_ROLE}@`))
      yield* run(
        "CREATE TABLE seen (setting text); CREATE FUNCTION see() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN " +
          "INSERT INTO public.seen VALUES (current_setting('synchronous_commit')); RETURN NULL; END $$; " +
          `CREATE CONSTRAINT TRIGGER see AFTER INSERT ON ${schema}.data INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION see()`
      )
      yield* write(backend!, put("a", "1"))
      assert.deepStrictEqual(yield* run("SELECT * FROM seen"), [{ setting: "on" }])
    }))
})
