// @module-tag slow
/** Ranges whose front is dead rows, beside a transaction that keeps vacuum from them. */
import { assert, describe, it } from "@effect/vitest"
import { Effect, Random } from "effect"
import type { Backend } from "effect-dgen"
import { bytes, clear, get, put, range, within, write } from "../support/driver.ts"
import { backends, freshSchema, run, session, untilRows } from "./support.ts"

/** No machine walks through so many in the time that counts as quick. */
const DEAD = 100_000

/** Four of so many are slow, and the next 64 begin at the floor. */
const READS = 25

/** Two layers on a store whose range from "q" to "r" begins with dead rows and has "qz"; the first has a floor for it. */
const littered = Effect.fnUntraced(function*(schema = freshSchema()) {
  const [one, two] = yield* backends(2, schema)
  yield* (yield* session)("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1")
  yield* run(
    `INSERT INTO ${schema}.data SELECT 'qa' || int4send(n), '' FROM generate_series(1, ${DEAD}) n; DELETE FROM ${schema}.data`
  )
  yield* write(two!, put("qz", ""))
  const first = within(one!, (driver) => Effect.map(range(driver, "q", "r", 2), (rows) => rows.map(([key]) => key)))
  for (let n = 0; n < READS; n++) assert.deepStrictEqual(yield* first, ["qz"])
  return { one: one!, two: two!, first, schema }
})

describe("a range that begins with dead rows", () => {
  it.live("is walked through a few times, and not for each message", () =>
    Effect.gen(function*() {
      const schema = freshSchema()
      yield* Effect.scoped(Effect.gen(function*() {
        const { first, two } = yield* littered(schema)
        yield* write(two, clear("qz"))
        for (let n = 10; n < 20; n++) {
          assert.deepStrictEqual(yield* Effect.andThen(write(two, put(`qz${n}`, "")), first), [`qz${n}`])
          assert.deepStrictEqual(yield* Effect.andThen(write(two, clear(`qz${n}`)), first), [])
        }
      }))
      // sessions tell their counts when they end
      yield* untilRows("SELECT FROM pg_stat_activity WHERE application_name = 'effect-dgen' HAVING count(*) = 0")
      const [{ read }] = yield* untilRows(
        `SELECT idx_tup_read::int AS read FROM pg_stat_user_indexes WHERE relid = '${schema}.data'::regclass AND idx_tup_read >= ${DEAD}`
      )
      assert.isBelow(read, 5 * DEAD)
    }))

  it.live("shows whatever anybody writes anywhere in it", () =>
    Effect.gen(function*() {
      const { first, one, two } = yield* littered()
      const keys = ["q", "qb", "qc", `qd${"long".repeat(600)}`, "qe", "qz"]
      const there = new Set(["qz"])
      for (let step = 0; step < 120; step++) {
        const key = keys[Math.floor((yield* Random.next) * keys.length)]!
        const ways: ReadonlyArray<Backend.Mutation> = [
          put(key, ""),
          { op: "add", key: bytes(key), operand: Uint8Array.of(1) },
          { op: "versionstampedValue", key: bytes(key), value: new Uint8Array(10), position: 0 }
        ]
        const wasThere = there.delete(key)
        if (!wasThere) there.add(key)
        yield* write(step % 2 === 0 ? one : two, wasThere ? clear(key) : ways[step % ways.length]!)
        if (yield* Random.nextBoolean) assert.deepStrictEqual(yield* first, [...there].sort().slice(0, 2))
      }
    }).pipe(Random.withSeed("floors")))

  it.live("shows nothing from before it after a read that ends before it begins", () =>
    Effect.gen(function*() {
      const { first, one, two } = yield* littered()
      yield* write(two, put("b", ""))
      assert.isEmpty(yield* within(one, (driver) => range(driver, "q", "a", 1)))
      assert.deepStrictEqual(yield* first, ["qz"])
    }))

  it.live("shows a key with a versionstamp below its floor, from either end", () =>
    Effect.gen(function*() {
      const { first, one, two } = yield* littered()
      yield* write(two, { op: "versionstampedKey", key: bytes("qb0123456789"), value: bytes(""), position: 2 })
      const backwards = within(one, (driver) => driver.getRange(bytes("q"), bytes("r"), { limit: 3, reverse: true }))
      assert.lengthOf(yield* backwards, 2)
      assert.lengthOf(yield* first, 2)
    }))

  it.live("shows an older snapshot what a newer one has found gone", () =>
    Effect.gen(function*() {
      const { first, one, two } = yield* littered()
      const rows = yield* within(one, (older) =>
        Effect.andThen(Effect.all([get(older, "a"), write(two, clear("qz")), first]), range(older, "q", "r", 1)))
      assert.deepStrictEqual(rows, [["qz", ""]])
    }))

  it.live("shows what the log has forgotten, and what another history has under the same version", () =>
    Effect.gen(function*() {
      const { first, schema, two } = yield* littered()
      yield* Effect.andThen(write(two, put("qc", "")), write(two, put("other", "")))
      yield* run(`DELETE FROM ${schema}.conflict_log WHERE version < (SELECT max(version) FROM ${schema}.conflict_log)`)
      assert.deepStrictEqual(yield* first, ["qc", "qz"])
      yield* run(`INSERT INTO ${schema}.data VALUES ('qb', ''); UPDATE ${schema}.conflict_log SET committed_at = now()`)
      assert.deepStrictEqual(yield* first, ["qb", "qc"])
    }))
})
