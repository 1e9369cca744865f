/** Range reads that start with dead rows, while a long-running transaction prevents vacuum from removing them. */
import { assert, describe, it } from "@effect/vitest"
import { Effect, Random } from "effect"
import type { Backend } from "effect-dgen"
import { bytes, clear, get, put, range, withDriver, write } from "../../support/driver.ts"
import { seed } from "../../support/seed.ts"
import { backends, freshSchema, run, session, untilRows } from "./support.ts"

/** Number of dead rows. Scanning them counts as a slow read on any machine. */
const DEAD_ROWS = 100_000

/** Number of reads before a test starts. Four of them are slow, and the next 64 reads start at the scan hint. */
const WARM_UP_READS = 25

/**
 * Creates two layers on a store in which the range from "q" to "r" contains dead rows followed by "qz". The first layer
 * has a scan hint for that range.
 */
const withDeadRows = Effect.fnUntraced(function*(schema = freshSchema()) {
  const [hinted, other] = yield* backends(2, schema)
  yield* (yield* session)("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1")
  yield* run(
    `INSERT INTO ${schema}.data SELECT 'qa' || int4send(n), '' FROM generate_series(1, ${DEAD_ROWS}) n; DELETE FROM ${schema}.data`
  )
  yield* write(other!, put("qz", ""))
  const firstKeys = withDriver(
    hinted!,
    (driver) => Effect.map(range(driver, "q", "r", 2), (rows) => rows.map(([key]) => key))
  )
  for (let n = 0; n < WARM_UP_READS; n++) assert.deepStrictEqual(yield* firstKeys, ["qz"])
  return { hinted: hinted!, other: other!, firstKeys, schema }
})

describe("a range that starts with dead rows", () => {
  it.live("dead rows at the start of a range are scanned a few times, not once per message", () =>
    Effect.gen(function*() {
      const schema = freshSchema()
      yield* Effect.scoped(Effect.gen(function*() {
        const { firstKeys, other } = yield* withDeadRows(schema)
        yield* write(other, clear("qz"))
        for (let n = 10; n < 20; n++) {
          assert.deepStrictEqual(yield* Effect.andThen(write(other, put(`qz${n}`, "")), firstKeys), [`qz${n}`])
          assert.deepStrictEqual(yield* Effect.andThen(write(other, clear(`qz${n}`)), firstKeys), [])
        }
      }))
      // A session reports its statistics when it ends.
      yield* untilRows("SELECT FROM this_database.sessions WHERE application_name = 'effect-dgen' HAVING count(*) = 0")
      const [{ read }] = yield* untilRows(
        `SELECT idx_tup_read::int AS read FROM pg_stat_user_indexes WHERE relid = '${schema}.data'::regclass AND idx_tup_read >= ${DEAD_ROWS}`
      )
      assert.isBelow(read, 5 * DEAD_ROWS)
    }))

  it.live("a range read with a scan hint sees every write of any layer anywhere in the range", () =>
    Effect.gen(function*() {
      const { firstKeys, hinted, other } = yield* withDeadRows()
      const keys = ["q", "qb", "qc", `qd${"long".repeat(600)}`, "qe", "qz"]
      const present = new Set(["qz"])
      for (let step = 0; step < 120; step++) {
        const key = keys[Math.floor((yield* Random.next) * keys.length)]!
        const mutations: ReadonlyArray<Backend.Mutation> = [
          put(key, ""),
          { op: "add", key: bytes(key), operand: Uint8Array.of(1) },
          { op: "versionstampedValue", key: bytes(key), value: new Uint8Array(10), position: 0 }
        ]
        const wasPresent = present.delete(key)
        if (!wasPresent) present.add(key)
        yield* write(step % 2 === 0 ? hinted : other, wasPresent ? clear(key) : mutations[step % mutations.length]!)
        if (yield* Random.nextBoolean) assert.deepStrictEqual(yield* firstKeys, [...present].sort().slice(0, 2))
      }
    }).pipe(Random.withSeed(seed)))

  it.live("reading an inverted range does not move the scan hint before the start of the range", () =>
    Effect.gen(function*() {
      const { firstKeys, hinted, other } = yield* withDeadRows()
      yield* write(other, put("b", ""))
      assert.isEmpty(yield* withDriver(hinted, (driver) => range(driver, "q", "a", 1)))
      assert.deepStrictEqual(yield* firstKeys, ["qz"])
    }))

  it.live("a range read in either direction sees a versionstamped key below the scan hint", () =>
    Effect.gen(function*() {
      const { firstKeys, hinted, other } = yield* withDeadRows()
      yield* write(other, { op: "versionstampedKey", key: bytes("qb0123456789"), value: bytes(""), position: 2 })
      const backwards = withDriver(
        hinted,
        (driver) => driver.getRange(bytes("q"), bytes("r"), { limit: 3, reverse: true })
      )
      assert.lengthOf(yield* backwards, 2)
      assert.lengthOf(yield* firstKeys, 2)
    }))

  it.live("an older snapshot still sees a key that a newer snapshot found deleted", () =>
    Effect.gen(function*() {
      const { firstKeys, hinted, other } = yield* withDeadRows()
      const rows = yield* withDriver(
        hinted,
        (older) =>
          Effect.andThen(Effect.all([get(older, "a"), write(other, clear("qz")), firstKeys]), range(older, "q", "r", 1))
      )
      assert.deepStrictEqual(rows, [["qz", ""]])
    }))

  it.live("a scan hint hides no key when the conflict log was pruned or has a different commit at the same version", () =>
    Effect.gen(function*() {
      const { firstKeys, schema, other } = yield* withDeadRows()
      yield* Effect.andThen(write(other, put("qc", "")), write(other, put("other", "")))
      yield* run(`DELETE FROM ${schema}.conflict_log WHERE version < (SELECT max(version) FROM ${schema}.conflict_log)`)
      assert.deepStrictEqual(yield* firstKeys, ["qc", "qz"])
      yield* run(`INSERT INTO ${schema}.data VALUES ('qb', ''); UPDATE ${schema}.conflict_log SET committed_at = now()`)
      assert.deepStrictEqual(yield* firstKeys, ["qb", "qc"])
    }))
})
