/** Range clears, which take effect immediately but delete their rows later, and the change log of external commits. */
import { assert, describe, it } from "@effect/vitest"
import { Deferred, Effect } from "effect"
import type { Backend } from "effect-dgen"
import * as path from "node:path"
import { DatabaseSync } from "node:sqlite"
import { vi } from "vitest"
import { ALL_KEYS, intersects, toChangeSet } from "../../../src/internal/backend/embedded/changeSet.ts"
import { keyRange } from "../../../src/internal/backend/embedded/stringRanges.ts"
import { SeededRandom } from "../../../src/internal/backend/memory/simulation/random.ts"
import { MAX_LOG_BYTES } from "../../../src/internal/backend/sqlite/changeLog.ts"
import { SqliteFile } from "../../../src/internal/backend/sqlite/database.ts"
import { bytes, commit, put, range, withDriver, write } from "../../support/driver.ts"
import { seeds } from "../../support/seed.ts"
import { temporaryFolder } from "../../support/temporary.ts"
import { untilTrue } from "../../support/until.ts"
import { keyAt, withBackend } from "./support.ts"

const folder = temporaryFolder()

/** Number of rows in a range. The commit that clears the range cannot delete this many rows by itself. */
const ROWS = 800

const inTransaction = (file: SqliteFile, run: () => void) => {
  file.execute("BEGIN IMMEDIATE")
  const version = file.version()
  run()
  file.setVersion(version + 1)
  file.execute("COMMIT")
}

const fill = (file: SqliteFile) =>
  inTransaction(file, () => {
    for (let i = 0; i < ROWS; i++) file.write(keyAt(i), bytes("old"))
  })

const allRows = (file: SqliteFile) =>
  file.range("", "z", Infinity, "forward").map(([key, value]) => [key, Buffer.from(value).toString()])

describe("range clears in a SQLite file", () => {
  it("reads match an in-memory model after any sequence of clears, writes and dead row deletions", () => {
    for (const seed of seeds(6)) {
      const random = new SeededRandom(seed)
      const file = SqliteFile.open(path.join(folder, `model${seed}.db`))
      const model = new Map<string, string>()
      const randomKey = () => keyAt(random.between(0, ROWS - 1))
      for (let step = 0; step < 60; step++) {
        inTransaction(file, () => {
          const kind = random.between(0, 5)
          if (kind === 0) {
            for (let i = 0; i < ROWS; i++) {
              file.write(keyAt(i), bytes(`${step}`))
              model.set(keyAt(i), `${step}`)
            }
          } else if (kind <= 2) {
            const [begin, end] = [randomKey(), randomKey()].sort() as [string, string]
            file.clear({ begin, end })
            for (const key of model.keys()) if (begin <= key && key < end) model.delete(key)
          } else if (kind === 3) file.deleteDeadRows(random.between(1, 100))
          else {
            for (let i = 0; i < 20; i++) {
              const key = randomKey()
              if (random.chance(0.5)) {
                file.write(key, bytes(`${step}`))
                model.set(key, `${step}`)
              } else {
                file.write(key, undefined)
                model.delete(key)
              }
            }
          }
        })
        const expected = [...model].sort(([a], [b]) => (a < b ? -1 : 1))
        assert.deepStrictEqual(allRows(file), expected)
        const [begin, end] = [randomKey(), randomKey()].sort() as [string, string]
        const part = expected.filter(([key]) => begin <= key! && key! < end).reverse().slice(0, 7)
        assert.deepStrictEqual(file.range(begin, end, 7, "reverse").map(([key]) => key), part.map(([key]) => key))
        const key = randomKey()
        assert.strictEqual(file.get(key) === undefined, !model.has(key))
      }
      while (file.hasTombstones) inTransaction(file, () => file.deleteDeadRows(50))
      assert.deepStrictEqual(allRows(file), [...model].sort(([a], [b]) => (a < b ? -1 : 1)))
      file.close()
    }
  })

  it("a range clear that is rolled back has no effect", () => {
    const file = SqliteFile.open(path.join(folder, "back.db"))
    fill(file)
    file.execute("BEGIN IMMEDIATE")
    file.clear({ begin: "k", end: "l" })
    assert.deepStrictEqual(allRows(file), [])
    file.execute("ROLLBACK")
    assert.strictEqual(allRows(file).length, ROWS)
    file.close()
  })

  it.live("a second process deletes the rows that the first one cleared, and reads never return them", () =>
    Effect.gen(function*() {
      const filename = path.join(folder, "left.db")
      const first = SqliteFile.open(filename)
      fill(first)
      inTransaction(first, () => first.clear({ begin: "k", end: "l" }))
      inTransaction(first, () => first.write(keyAt(3), bytes("new")))
      first.close()
      const inspector = new DatabaseSync(filename, { readOnly: true })
      const count = () => Number(inspector.prepare("SELECT count(*) AS n FROM kv").get()!.n)
      assert.strictEqual(count(), ROWS)
      assert.isBelow(Number(inspector.prepare("SELECT value FROM meta WHERE name = 'version'").get()!.value), 0)
      yield* withBackend(filename, (backend) =>
        Effect.gen(function*() {
          const rows = withDriver(backend, (driver) => range(driver, "k", "l"))
          assert.deepStrictEqual(yield* rows, [[keyAt(3), "new"]])
          yield* untilTrue(() => count() === 1)
          yield* write(backend, put(keyAt(4), "newer"))
          assert.deepStrictEqual(yield* rows, [[keyAt(3), "new"], [keyAt(4), "newer"]])
        }))
      assert.isAbove(Number(inspector.prepare("SELECT value FROM meta WHERE name = 'version'").get()!.value), 0)
      inspector.close()
    }))
})

describe("external commits", () => {
  const WATCHES = 500

  /** Arms `WATCHES` watches. Each one passes its index to `fired`. */
  const armWatches = (backend: Backend.Backend["Service"], fired: (i: number) => void) =>
    withDriver(backend, (driver) =>
      commit(driver, [], {
        watches: Array.from({ length: WATCHES }, (_, i) => ({
          key: bytes(keyAt(i)),
          fire: () => fired(i),
          fail: () => {},
          onCancel: undefined
        }))
      }))

  /** Commits as another process would. If `isLogged` is false, the commit is left out of the change log. */
  const commitExternally = (file: SqliteFile, writes: ReadonlyMap<string, Uint8Array>, isLogged: boolean) => {
    file.execute("BEGIN IMMEDIATE")
    const version = file.version()
    for (const [key, value] of writes) file.write(key, value)
    const changes = { ...toChangeSet({ writes, clears: [] }), since: version, version: version + 1 }
    if (isLogged) file.changeLog.append(file.changeLog.lastId(), changes)
    file.setVersion(version + 1)
    file.execute("COMMIT")
  }

  const cases = [
    ["of one key", new Map([[keyAt(7), bytes("x")]]), true, 30],
    [
      "of thousands of unwatched keys",
      new Map([
        ...Array.from({ length: 30_000 }, (_, i) => [`other${keyAt(i)}`, bytes("x")] as const),
        [keyAt(7), bytes("x")] as const
      ]),
      true,
      30
    ],
    ["without a change log entry", new Map([[keyAt(7), bytes("x")]]), false, 2 * WATCHES]
  ] as const
  for (const [kind, writes, isLogged, maxReads] of cases) {
    it.live(`an external commit ${kind} fires the matching watch, and ${WATCHES} watches cost at most ${maxReads} reads`, () =>
      Effect.gen(function*() {
        const filename = path.join(folder, `external ${kind}.db`)
        yield* withBackend(filename, (backend) =>
          Effect.gen(function*() {
            yield* write(backend, put("first", "1"))
            const other = SqliteFile.open(filename)
            const woken: Array<number> = []
            const done = Deferred.makeUnsafe<void>()
            yield* armWatches(backend, (i) => {
              woken.push(i)
              Deferred.doneUnsafe(done, Effect.void)
            })
            const spy = vi.spyOn(SqliteFile.prototype, "get")
            commitExternally(other, writes, isLogged)
            yield* Deferred.await(done)
            const reads = spy.mock.calls.length
            spy.mockRestore()
            assert.deepStrictEqual(woken, [7])
            assert.isAtMost(reads, maxReads)
            other.close()
          }))
      }))
  }

  it("the change log returns the changes up to its latest version only from versions that it covers", () => {
    const filename = path.join(folder, "log.db")
    const file = SqliteFile.open(filename)
    const log = file.changeLog
    const entries = 400
    const keyOf = (version: number) => keyAt(version).repeat(600)
    const ranges = [{ begin: "a\0", end: "b\xff" }]
    const ids = [0, 0]
    for (let since = 1; since <= entries; since++) {
      ids.push(log.append(ids[since]!, { keys: [keyOf(since)], ranges, since, version: since + 1 }))
    }
    const last = entries + 1
    const changesAfter = (since: number, version = last) => log.read(ids[since]!, since, version).changes
    const isUnknown = (since: number, version = last) => changesAfter(since, version)[0]!.ranges === ALL_KEYS.ranges
    assert.deepStrictEqual(changesAfter(entries), [{ keys: [keyOf(entries)], ranges, since: entries, version: last }])
    assert.deepStrictEqual([isUnknown(last - 100), isUnknown(1), isUnknown(entries, last + 1)], [false, true, true])
    ids.push(0, log.append(ids[last]!, { keys: [], ranges, since: last + 1, version: last + 2 }))
    assert.isTrue(isUnknown(last, last + 2))

    const db = new DatabaseSync(filename)
    assert.isBelow(Number(db.prepare("SELECT sum(length(changes)) AS n FROM change_log").get()!.n), 1.1 * MAX_LOG_BYTES)
    db.exec(`DELETE FROM change_log WHERE since > ${entries}; UPDATE change_log SET changes = substr(changes, 1, 20)`)
    assert.isTrue(isUnknown(entries))
    db.close()
    file.close()
  })

  it("a change log row that is too large is replaced by ranges that cover all its keys", () => {
    const file = SqliteFile.open(path.join(folder, "large log.db"))
    const keys = Array.from({ length: 5_000 }, (_, i) => `${"acegikmoqsuwy"[i % 13]}${keyAt(i).repeat(20)}`).sort()
    file.changeLog.append(0, { keys, ranges: [{ begin: "b", end: "f" }], since: 1, version: 2 })
    const { changes } = file.changeLog.read(0, 1, 2)
    assert.isTrue([...keys, "b", "d", "ez"].every((key) => intersects(changes, keyRange(key))))
    assert.isFalse(intersects(changes, keyRange("z")))
    file.close()
  })
})
