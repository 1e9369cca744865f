/** On a fast disk, syncs run on the calling thread. A single writer has the same guarantees as other writers. */
import { assert, beforeEach, describe, it } from "@effect/vitest"
import { Effect, Fiber, type Scope } from "effect"
import type { Backend } from "effect-dgen"
import nodeFs from "node:fs"
import { syncBuiltinESMExports } from "node:module"
import * as path from "node:path"
import { DatabaseSync } from "node:sqlite"
import { vi } from "vitest"
import { SqliteFile } from "../../../src/internal/backend/sqlite/database.ts"
import { between, bytes, commit, get, outcome, point, put, withDriver, write } from "../../support/driver.ts"
import { freezeTime } from "../../support/frozenTime.ts"
import { skipUnless } from "../../support/skipUnless.ts"
import { temporaryFolder } from "../../support/temporary.ts"
import { commitUnsynced, keyAt, readFromFile, withBackend, writeKeys } from "./support.ts"

const folder = temporaryFolder()
let files = 0

/** Number of commits after which the backend considers the disk fast. */
const WARM_UP_COMMITS = 40

const nextLoopIteration = Effect.callback<void>((resume) => void setImmediate(() => resume(Effect.void)))

interface SingleWriterFixture {
  readonly backend: Backend.Backend["Service"]
  readonly filename: string
  /** Reads the key "a", calls `afterRead`, and then writes the key. */
  readonly change: (value: string, afterRead?: () => void) => Effect.Effect<string>
}

const singleWriterTest = (
  title: string,
  test: (fixture: SingleWriterFixture) => Effect.gen.Return<void, unknown, Scope.Scope>
) =>
  it.live(title, () =>
    Effect.flatMap(freezeTime, () => {
      const filename = path.join(folder, `${files++}.db`)
      return withBackend(filename, (backend) =>
        Effect.scoped(Effect.gen(function*() {
          const change: SingleWriterFixture["change"] = (value, afterRead) =>
            outcome(withDriver(backend, (driver) =>
              Effect.flatMap(get(driver, "a"), () => {
                afterRead?.()
                return commit(driver, [put("a", value)], { reads: [point("a")] })
              })))
          yield* writeKeys(backend, 0, WARM_UP_COMMITS)
          yield* change("1")
          yield* test({ backend, change, filename })
        })))
    }))

/** Replaces this thread's blocking `fdatasync` until the scope closes. */
const mockSync = (replacement: () => void) =>
  Effect.acquireRelease(
    Effect.sync(() => {
      const spy = vi.spyOn(nodeFs, "fdatasyncSync").mockImplementation(replacement)
      syncBuiltinESMExports()
      return spy
    }),
    (spy) =>
      Effect.sync(() => {
        spy.mockRestore()
        syncBuiltinESMExports()
      })
  )

const connection = (filename: string) =>
  Effect.acquireRelease(Effect.sync(() => new DatabaseSync(filename)), (db) => Effect.sync(() => db.close()))

const openFile = (filename: string) =>
  Effect.acquireRelease(Effect.sync(() => SqliteFile.open(filename)), (file) => Effect.sync(() => file.close()))

/** Clears a range that is large enough to leave dead rows behind. */
const clearLargeRange = (backend: SingleWriterFixture["backend"]) =>
  Effect.andThen(
    write(backend, ...Array.from({ length: 2_000 }, (_, i) => put(keyAt(i), "1"))),
    write(backend, { op: "clearRange", ...between("k", "l") })
  )

describe("SqliteBackend with a single writer", () => {
  beforeEach(() => skipUnless("Linux"))

  singleWriterTest(
    "a single writer's commit is acknowledged only after its writes are synced",
    function*({ change, filename }) {
      const synced: Array<string | undefined> = []
      yield* mockSync(() => synced.push(readFromFile(filename, "a")))
      yield* change("2")
      yield* change("3")
      assert.deepStrictEqual(synced, ["2", "3"])
    }
  )

  singleWriterTest("a single writer yields to the event loop even when the clock is frozen", function*({ change }) {
    let hasYielded = false
    setImmediate(() => hasYielded = true)
    yield* change("2")
    assert.isTrue(hasYielded)
  })

  singleWriterTest(
    "a single writer conflicts with an external commit only if that commit changed a key that it read",
    function*({ change, filename }) {
      assert.strictEqual(yield* change("2", () => commitUnsynced(filename, "a", "theirs")), "Conflict")
      assert.strictEqual(readFromFile(filename, "a"), "theirs")
      assert.strictEqual(yield* change("3", () => commitUnsynced(filename, "b", "theirs")), "success")
      assert.deepStrictEqual([readFromFile(filename, "a"), readFromFile(filename, "b")], ["3", "theirs"])
    }
  )

  singleWriterTest(
    "a single writer conflicts with an external commit that a later read has already seen",
    function*({ backend, change, filename }) {
      const changing = yield* Effect.forkChild(change("2"), { startImmediately: true })
      commitUnsynced(filename, "a", "theirs")
      yield* withDriver(backend, (driver) => get(driver, "b"))
      assert.strictEqual(yield* Fiber.join(changing), "Conflict")
      assert.strictEqual(readFromFile(filename, "a"), "theirs")
    }
  )

  singleWriterTest("a single writer waits for another process's write lock", function*({ change, filename }) {
    const other = yield* connection(filename)
    other.exec("BEGIN IMMEDIATE")
    const changing = yield* Effect.forkChild(change("2"), { startImmediately: true })
    yield* nextLoopIteration
    other.exec("ROLLBACK")
    assert.strictEqual(yield* Fiber.join(changing), "success")
    assert.strictEqual(readFromFile(filename, "a"), "2")
  })

  singleWriterTest("a single writer holds no snapshot after the event loop advances", function*({ backend, filename }) {
    yield* withDriver(backend, (driver) => get(driver, "b"))
    yield* nextLoopIteration
    assert.strictEqual((yield* connection(filename)).prepare("PRAGMA wal_checkpoint(RESTART)").get()!.busy, 0)
  })

  singleWriterTest(
    "a single writer does not see the rows of a large range that it has cleared",
    function*({ backend, change }) {
      yield* clearLargeRange(backend)
      yield* change("2")
      assert.isUndefined(yield* withDriver(backend, (driver) => driver.get(bytes(keyAt(1_999)))))
    }
  )

  singleWriterTest(
    "a single writer's write survives in a cleared range whose dead rows another process has just deleted",
    function*({ backend, filename }) {
      yield* clearLargeRange(backend)
      const other = yield* openFile(filename)
      other.execute("BEGIN IMMEDIATE")
      other.deleteDeadRows(10_000)
      other.setVersion(other.version())
      other.execute("COMMIT")
      yield* write(backend, put(keyAt(1), "2"))
      assert.strictEqual(readFromFile(filename, keyAt(1)), "2")
    }
  )

  singleWriterTest("a range tombstone is removed once its dead rows are deleted", function*({ backend, filename }) {
    yield* clearLargeRange(backend)
    const db = yield* connection(filename)
    while (db.prepare("SELECT 1 FROM range_tombstones").get() !== undefined) yield* nextLoopIteration
    assert.isAbove(Number(db.prepare("SELECT value FROM meta WHERE name = 'version'").get()!.value), 0)
  })

  singleWriterTest(
    "a single writer's commit fails when the database is deleted after its read",
    function*({ change, filename }) {
      assert.strictEqual(yield* change("2", () => nodeFs.rmSync(filename)), "Corrupt")
    }
  )
})
