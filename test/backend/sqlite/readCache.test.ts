import { assert, describe, it } from "@effect/vitest"
import { Context, Effect, Layer } from "effect"
import { Backend, SqliteBackend } from "effect-dgen"
import * as path from "node:path"
import { DatabaseSync } from "node:sqlite"
import { vi } from "vitest"
import { SqliteFile } from "../../../src/internal/backend/sqlite/database.ts"
import { ReadCache } from "../../../src/internal/backend/sqlite/readCache.ts"
import { bytes, clear, get, outcome, put, range, withDriver, write } from "../../support/driver.ts"
import { seed } from "../../support/seed.ts"
import { temporaryFolder } from "../../support/temporary.ts"

const folder = temporaryFolder()

const withFile = <A, E>(
  name: string,
  use: (backend: Backend.Backend["Service"], other: DatabaseSync) => Effect.Effect<A, E>
) =>
  Effect.scoped(Effect.gen(function*() {
    const filename = path.join(folder, name)
    const context = yield* Layer.build(SqliteBackend.layer({ filename }))
    const other = new DatabaseSync(filename, { timeout: 1_000 })
    other.exec("PRAGMA synchronous = OFF")
    yield* Effect.addFinalizer(() => Effect.sync(() => other.close()))
    return yield* use(Context.get(context, Backend.Backend), other)
  }))

/** Simulates an external commit with plain SQL. */
const commitExternally = (other: DatabaseSync, key: string, value: string | undefined): void => {
  other.exec("BEGIN IMMEDIATE")
  if (value === undefined) other.prepare("DELETE FROM kv WHERE k = ?").run(bytes(key))
  else other.prepare("REPLACE INTO kv VALUES (?, ?)").run(bytes(key), bytes(value))
  other.exec("UPDATE meta SET value = value + 1 WHERE name = 'version'")
  other.exec("COMMIT")
}

const value = (text: string): Uint8Array => bytes(text)

describe("ReadCache", () => {
  it("an idle ReadCache forgets its values within ten minutes, because another process may have erased them", () => {
    vi.useFakeTimers({ toFake: ["setTimeout", "clearTimeout"] })
    try {
      const cache = new ReadCache()
      for (const key of ["first", "second"]) {
        cache.recordRead(key, value("personal data"))
        assert.isTrue(cache.has(key))
        vi.advanceTimersByTime(600_000)
        assert.isFalse(cache.has(key))
      }
    } finally {
      vi.useRealTimers()
    }
  })

  it("ReadCache serves values, absent keys and empty ranges", () => {
    const cache = new ReadCache()
    cache.recordRead("a", value("1"))
    cache.recordRead("b", undefined)
    cache.recordRangeRead("m", "p", 0)
    cache.recordRangeRead("q", "s", 2)
    assert.deepStrictEqual([cache.has("a"), cache.get("a")], [true, value("1")])
    assert.deepStrictEqual([cache.has("b"), cache.get("b")], [true, undefined])
    assert.isFalse(cache.has("c"))
    assert.isTrue(cache.isEmpty("m", "p") && cache.isEmpty("n", "o"))
    assert.isFalse(cache.isEmpty("l", "n") || cache.isEmpty("o", "p\0") || cache.isEmpty("q", "s"))
  })

  it("ReadCache applies this process's commits", () => {
    const cache = new ReadCache()
    cache.recordRead("a", value("1"))
    cache.recordRangeRead("m", "p", 0)
    cache.recordRead("b", value("old"))
    cache.recordRangeRead("r", "t", 0)
    cache.recordCommit({
      writes: new Map([["a", value("2")], ["b", value("new")], ["n", undefined], ["s", value("1")]]),
      clears: []
    })
    assert.deepStrictEqual(cache.get("a"), value("2"))
    assert.deepStrictEqual(cache.get("b"), value("new"))
    assert.isFalse(cache.has("n") || cache.isEmpty("r", "t"))
    assert.isTrue(cache.isEmpty("m", "p"))
    cache.recordCommit({ writes: new Map([["p", value("1")]]), clears: [] })
    assert.isTrue(cache.isEmpty("m", "p"))
    cache.recordCommit({ writes: new Map([["a", undefined], ["m", value("1")]]), clears: [] })
    assert.deepStrictEqual([cache.has("a"), cache.get("a")], [true, undefined])
    assert.isFalse(cache.isEmpty("m", "p") || cache.isEmpty("n", "o"))
    cache.recordCommit({ writes: new Map([["a", new Uint8Array(100_000)]]), clears: [] })
    assert.isFalse(cache.has("a"))
  })

  it("ReadCache stores a bounded number of small values and retains those in use", () => {
    const cache = new ReadCache()
    cache.recordRead("hot", value("1"))
    for (let i = 0; i < 10_000; i++) {
      cache.recordRead(`k${i}`, value("x"))
      cache.recordRangeRead(`r${i}`, `r${i}\0`, 0)
      assert.isTrue(cache.has("hot"))
      cache.get("hot")
    }
    let cached = 0
    for (let i = 0; i < 10_000; i++) cached += Number(cache.has(`k${i}`)) + Number(cache.isEmpty(`r${i}`, `r${i}\0`))
    assert.isBelow(cached, 4_000)
    const whole = Uint8Array.from({ length: 100_000 }, (_, at) => at)
    cache.recordRead("slice", whole.subarray(10, 200))
    assert.deepStrictEqual(cache.get("slice"), whole.slice(10, 200))
    assert.notStrictEqual(cache.get("slice")!.buffer, whole.buffer)
    cache.recordRead("long", new Uint8Array(100_000))
    assert.isFalse(cache.has("long"))
  })
})

describe("SqliteBackend reads", () => {
  it.live("a range read with a limit of zero does not hide the range's rows from later reads", () =>
    withFile("zero.db", (backend) =>
      Effect.gen(function*() {
        yield* write(backend, put("n", "1"))
        assert.deepStrictEqual(yield* withDriver(backend, (driver) => range(driver, "m", "p", 0)), [])
        assert.deepStrictEqual(yield* withDriver(backend, (driver) => range(driver, "m", "p")), [["n", "1"]])
      })))

  it.live("a read queries the SQLite file again only if the data may have changed", () =>
    withFile("again.db", (backend, other) =>
      Effect.gen(function*() {
        yield* write(backend, put("a", "1"))
        const reads = vi.spyOn(SqliteFile.prototype, "get")
        const ranges = vi.spyOn(SqliteFile.prototype, "range")
        const read = withDriver(backend, (driver) => Effect.all([get(driver, "a"), range(driver, "m", "p", 1)]))
        const queries = () => {
          const counts = [reads.mock.calls.length, ranges.mock.calls.length]
          reads.mockClear()
          ranges.mockClear()
          return counts
        }
        assert.deepStrictEqual(yield* read, ["1", []])
        // The value that this process wrote is already cached.
        assert.deepStrictEqual(queries(), [0, 1])
        assert.deepStrictEqual(yield* read, ["1", []])
        assert.deepStrictEqual(queries(), [0, 0])
        yield* write(backend, put("a", "2"))
        assert.deepStrictEqual(yield* read, ["2", []])
        assert.deepStrictEqual(queries(), [0, 0])
        commitExternally(other, "n", "1")
        assert.deepStrictEqual(yield* read, ["2", [["n", "1"]]])
        assert.deepStrictEqual(queries().map((count) => count > 0), [true, true])
        vi.restoreAllMocks()
      })))

  it.live(`cached reads match the file after random local and external commits (seed ${seed})`, () =>
    withFile("random.db", (backend, other) =>
      Effect.gen(function*() {
        let state = seed
        const random = (limit: number): number => {
          state = (Math.imul(state, 1_103_515_245) + 12_345) & 0x7fffffff
          return (state >>> 8) % limit
        }
        const key = () => String.fromCharCode(97 + random(8))
        const model = new Map<string, string>()
        for (let step = 0; step < 600; step++) {
          const target = key()
          const kind = random(8)
          if (kind < 2) {
            const text = random(2) === 0 ? undefined : String(step)
            if (kind === 0) yield* write(backend, text === undefined ? clear(target) : put(target, text))
            else commitExternally(other, target, text)
            if (text === undefined) model.delete(target)
            else model.set(target, text)
            continue
          }
          const end = key()
          const expected = [...model].filter(([k]) => target <= k && k < end).sort(([a], [b]) => a < b ? -1 : 1)
          const limit = 1 + random(3)
          const seen = yield* withDriver(backend, (driver) =>
            Effect.gen(function*() {
              return [yield* range(driver, target, end, limit), yield* get(driver, target), yield* get(driver, end)]
            }))
          assert.deepStrictEqual(seen, [expected.slice(0, limit), model.get(target), model.get(end)])
        }
      })))

  it.live("a failed flush leaves none of its writes in the read cache", () =>
    withFile("failed.db", (backend) =>
      Effect.gen(function*() {
        yield* write(backend, put("a", "1"))
        const read = withDriver(backend, (driver) => Effect.all([get(driver, "a"), range(driver, "m", "p")]))
        yield* read
        vi.spyOn(SqliteFile.prototype, "setVersion").mockImplementationOnce(() => {
          throw Object.assign(new Error("full"), { code: "ERR_SQLITE_ERROR", errcode: 13 })
        })
        assert.strictEqual(yield* outcome(write(backend, put("a", "2"), put("n", "1"))), "DiskFull")
        vi.restoreAllMocks()
        assert.deepStrictEqual(yield* read, ["1", []])
      })))
})
