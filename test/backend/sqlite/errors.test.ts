import { assert, describe, it } from "@effect/vitest"
import { Context, Effect, Fiber, Layer } from "effect"
import { Backend, type BackendError, SqliteBackend } from "effect-dgen"
import { execFileSync } from "node:child_process"
import * as fs from "node:fs"
import * as path from "node:path"
import { DatabaseSync } from "node:sqlite"
import { vi } from "vitest"
import { FORMAT_VERSION } from "../../../src/internal/backend/shared/format.ts"
import { SqliteFile } from "../../../src/internal/backend/sqlite/database.ts"
import { commit, get, outcome, point, put, withDriver, write } from "../../support/driver.ts"
import { skipUnless } from "../../support/skipUnless.ts"
import { temporaryFolder } from "../../support/temporary.ts"
import { until } from "../../support/until.ts"
import { run } from "../../tools/cli/run.ts"

const folder = temporaryFolder()

const withBackend = <A, E>(filename: string, use: (backend: Backend.Backend["Service"]) => Effect.Effect<A, E>) =>
  Effect.scoped(
    Effect.flatMap(
      Layer.build(SqliteBackend.layer({ filename })),
      (context) => use(Context.get(context, Backend.Backend))
    )
  )

const openError = (filename: any): Effect.Effect<BackendError.BackendError> =>
  Effect.flip(Effect.scoped(Layer.build(SqliteBackend.layer({ filename })))) as never

/** Returns the exact contents of all files in a directory. */
const snapshot = (dir: string) =>
  Object.fromEntries(fs.readdirSync(dir).map((name) => [name, fs.readFileSync(path.join(dir, name)).toString("hex")]))

/** Creates an empty directory and returns it with a database path inside it. */
const makeDatabasePath = (name: string) => {
  const dir = path.join(folder, name)
  fs.mkdirSync(dir)
  return { dir, filename: path.join(dir, "app.db") }
}

/** Asserts that opening fails with the given error and changes no file. */
const assertOpenFails = (filename: string, tag: string, pattern: RegExp) =>
  Effect.gen(function*() {
    const before = snapshot(path.dirname(filename))
    const { reason } = yield* openError(filename)
    assert.strictEqual(reason._tag, tag)
    assert.match(reason.message, pattern)
    assert.deepStrictEqual(snapshot(path.dirname(filename)), before)
  })

describe("SqliteBackend errors", () => {
  const cycle: any = []
  cycle.push(cycle)
  const filenames = { empty: "", memory: ":memory:", null: "a\0b", none: undefined, number: 5, bigint: 5n, cycle }
  for (const [name, filename] of Object.entries(filenames)) {
    it.effect(`SqliteBackend rejects an invalid filename (${name})`, () =>
      Effect.gen(function*() {
        const { reason } = yield* openError(filename)
        assert.strictEqual(reason._tag, "InvalidArgument")
        assert.match(reason.message, /MemoryBackend/)
      }))
  }

  it.effect("SqliteBackend rejects options that are not an object", () =>
    Effect.forEach([undefined, null, "app.db"], (options: any) =>
      Effect.map(
        Effect.flip(Effect.scoped(Layer.build(SqliteBackend.layer(options)))),
        ({ reason }) => assert.strictEqual(reason._tag, "InvalidArgument")
      )))

  it.effect("SqliteBackend rejects a filename that is too long or is a symbolic link loop", () =>
    Effect.gen(function*() {
      skipUnless("symbolic links")
      const { dir } = makeDatabasePath("names")
      const loop = path.join(dir, "loop.db")
      fs.symlinkSync(loop, loop)
      for (const filename of [path.join(dir, "x".repeat(300)), loop]) {
        assert.strictEqual((yield* openError(filename)).reason._tag, "InvalidArgument")
      }
    }))

  it.effect("SqliteBackend rejects a device or a pipe without blocking on it", () =>
    Effect.gen(function*() {
      skipUnless("mkfifo")
      const { dir } = makeDatabasePath("pipe")
      const pipe = path.join(dir, "pipe.db")
      execFileSync("mkfifo", [pipe])
      for (const filename of [pipe, "/dev/null"]) {
        const { reason } = yield* openError(filename)
        assert.strictEqual(reason._tag, "InvalidArgument")
        assert.match(reason.message, /device or a pipe/)
      }
    }))

  it.effect("SqliteBackend reports that the database's directory does not exist", () =>
    Effect.gen(function*() {
      const { reason } = yield* openError(path.join(folder, "nowhere", "app.db"))
      assert.strictEqual(reason._tag, "InvalidArgument")
      assert.match(reason.message, /nowhere does not exist/)
    }))

  it.effect("SqliteBackend rejects a filename that is a directory", () =>
    Effect.gen(function*() {
      const { dir } = makeDatabasePath("folder")
      assert.strictEqual((yield* openError(dir)).reason._tag, "InvalidArgument")
    }))

  it.effect("SqliteBackend rejects a database of another application", () =>
    Effect.gen(function*() {
      const { filename } = makeDatabasePath("foreign")
      const db = new DatabaseSync(filename)
      db.exec("CREATE TABLE kv (k BLOB PRIMARY KEY, v BLOB)")
      db.close()
      yield* assertOpenFails(filename, "ForeignDatabase", /another application/)
    }))

  it.effect("SqliteBackend rejects a file that is not a SQLite database", () =>
    Effect.gen(function*() {
      const { filename } = makeDatabasePath("text")
      fs.writeFileSync(filename, "plain text. ".repeat(100))
      yield* assertOpenFails(filename, "ForeignDatabase", /not a SQLite database/)
      fs.writeFileSync(filename, "x")
      yield* assertOpenFails(filename, "ForeignDatabase", /not a SQLite database/)
    }))

  for (const format of [1, FORMAT_VERSION - 1, FORMAT_VERSION + 1, 1_001]) {
    it.effect(`a SQLite file of format version ${format} is rejected and not modified`, () =>
      Effect.gen(function*() {
        const { dir, filename } = makeDatabasePath(`format-${format}`)
        yield* withBackend(filename, (backend) => write(backend, put("a", "1")))
        const db = new DatabaseSync(filename)
        db.exec(`PRAGMA user_version = ${format}`)
        // The new header is only in the WAL until the connection closes.
        assert.strictEqual((yield* openError(filename)).reason._tag, "FormatMismatch")
        db.close()
        yield* assertOpenFails(filename, "FormatMismatch", new RegExp(`has format version ${format}, but`))
        const before = snapshot(dir)
        const error = yield* Effect.flip(run(["vacuum", "--store", `sqlite:${filename}`], { write: () => true }))
        assert.include(error.message, `has format version ${format}`)
        assert.deepStrictEqual(snapshot(dir), before)
      }))
  }

  for (
    const sql of [
      "DROP TABLE kv",
      "DROP TABLE meta",
      "DELETE FROM meta",
      "UPDATE meta SET value = 'x'",
      "UPDATE meta SET value = -1",
      "UPDATE meta SET value = 9223372036854775807"
    ]
  ) {
    it.effect(`SqliteBackend rejects a database that was modified with ${sql}`, () =>
      Effect.gen(function*() {
        const { filename } = makeDatabasePath(sql)
        yield* withBackend(filename, (backend) => write(backend, put("a", "1")))
        const db = new DatabaseSync(filename)
        db.exec(sql)
        db.close()
        yield* assertOpenFails(filename, "Corrupt", /backup/)
      }))
  }

  for (const value of ["'text'", "5"]) {
    it.live(`reading the non-BLOB value ${value} fails with Corrupt, and other keys stay readable`, () =>
      Effect.gen(function*() {
        const { filename } = makeDatabasePath(`value ${value}`)
        yield* withBackend(filename, (backend) => write(backend, put("a", "1"), put("b", "1")))
        const db = new DatabaseSync(filename)
        db.exec(`UPDATE kv SET v = ${value} WHERE k = CAST('a' AS BLOB)`)
        db.close()
        yield* withBackend(filename, (backend) =>
          Effect.gen(function*() {
            assert.strictEqual(yield* outcome(withDriver(backend, (driver) => get(driver, "a"))), "Corrupt")
            const range = withDriver(
              backend,
              (driver) => driver.getRange(Buffer.from("a"), Buffer.from("c"), { limit: Infinity, reverse: false })
            )
            assert.strictEqual(yield* outcome(range), "Corrupt")
            assert.strictEqual(yield* withDriver(backend, (driver) => get(driver, "b")), "1")
          }))
      }))
  }

  it.effect("SqliteBackend rejects a truncated database", () =>
    Effect.gen(function*() {
      const { dir, filename } = makeDatabasePath("cut")
      yield* withBackend(filename, (backend) => write(backend, put("a", "1".repeat(50_000))))
      const file = fs.readFileSync(filename)
      for (
        const [bytes, tag] of [
          [50, "ForeignDatabase"],
          [100, "Corrupt"],
          [4096, "Corrupt"],
          [20_000, "Corrupt"]
        ] as const
      ) {
        fs.writeFileSync(path.join(dir, "app.db"), file.subarray(0, bytes))
        yield* assertOpenFails(filename, tag, /backup|not a SQLite database/)
      }
    }))

  it.effect("SqliteBackend rejects a database without write permission", () =>
    Effect.gen(function*() {
      skipUnless("POSIX users and permissions")
      const { dir, filename } = makeDatabasePath("readonly")
      yield* withBackend(filename, (backend) => write(backend, put("a", "1")))
      fs.chmodSync(folder, 0o755)
      fs.chmodSync(filename, 0o444)
      fs.chmodSync(dir, 0o555)
      const before = snapshot(dir)
      const user = process.getuid!()
      // Root ignores file permissions.
      if (user === 0) process.seteuid!(65_534)
      const { reason } = yield* Effect.ensuring(
        openError(filename),
        Effect.sync(() => user === 0 && process.seteuid!(0))
      )
      assert.strictEqual(reason._tag, "ReadOnly")
      assert.match(reason.message, /write access/)
      assert.deepStrictEqual(snapshot(dir), before)
      fs.chmodSync(dir, 0o755)
    }))

  it.effect("SqliteBackend fails to create a database in a directory without write permission", () =>
    Effect.gen(function*() {
      skipUnless("POSIX users and permissions")
      const { dir, filename } = makeDatabasePath("readonly folder")
      fs.chmodSync(folder, 0o755)
      fs.chmodSync(dir, 0o555)
      const user = process.getuid!()
      // Root ignores file permissions.
      if (user === 0) process.seteuid!(65_534)
      const { reason } = yield* Effect.ensuring(
        openError(filename),
        Effect.sync(() => user === 0 && process.seteuid!(0))
      )
      assert.strictEqual(reason._tag, "ReadOnly")
      assert.deepStrictEqual(snapshot(dir), {})
      fs.chmodSync(dir, 0o755)
    }))

  it.live("reading a corrupt page fails with Corrupt", () =>
    Effect.gen(function*() {
      const { filename } = makeDatabasePath("damaged")
      yield* withBackend(filename, (backend) =>
        write(
          backend,
          ...Array.from({ length: 500 }, (_, i) => put(`k${String(i).padStart(4, "0")}`, "v".repeat(200)))
        ))
      const file = fs.readFileSync(filename)
      // Overwrites every page except the first, which contains the header and the schema.
      file.fill(0xa5, 4096)
      fs.writeFileSync(filename, file)
      const seen = yield* outcome(
        withBackend(filename, (backend) => withDriver(backend, (driver) => get(driver, "k0100"))) as never
      )
      assert.strictEqual(seen, "Corrupt")
    }))

  it.live("a flush on a full disk applies no commit of its group, and the next flush succeeds", () =>
    withBackend(makeDatabasePath("full").filename, (backend) =>
      Effect.gen(function*() {
        yield* write(backend, put("a", "0"))
        const full = Object.assign(new Error("database or disk is full"), { code: "ERR_SQLITE_ERROR", errcode: 13 })
        const spy = vi.spyOn(SqliteFile.prototype, "setVersion").mockImplementationOnce(() => {
          throw full
        })
        let fired = 0
        const watch = { key: Buffer.from("w"), fire: () => void fired++, fail: () => {}, onCancel: undefined }
        // A transaction that read a pre-committed value fails together with the group.
        const reader = yield* backend.begin
        const outcomes = yield* Effect.all([
          outcome(withDriver(backend, (driver) => commit(driver, [put("a", "1")], { watches: [watch] }))),
          outcome(write(backend, put("b", "1"))),
          outcome(Effect.andThen(get(reader, "a"), commit(reader, [])))
        ], { concurrency: "unbounded" })
        assert.deepStrictEqual(outcomes, ["DiskFull", "DiskFull", "DiskFull"])
        reader.close()
        assert.strictEqual(spy.mock.calls.length, 1)
        spy.mockRestore()
        yield* withDriver(backend, (driver) =>
          Effect.gen(function*() {
            assert.strictEqual(yield* get(driver, "a"), "0")
            assert.strictEqual(yield* get(driver, "b"), undefined)
          }))
        yield* write(backend, put("a", "2"), put("w", "1"))
        assert.strictEqual(fired, 0)
        yield* withDriver(backend, (driver) =>
          Effect.gen(function*() {
            assert.strictEqual(yield* get(driver, "a"), "2")
          }))
      })))

  it.live("a transaction that read a pre-committed value cannot commit after the flush failed", () =>
    withBackend(makeDatabasePath("dropped").filename, (backend) =>
      Effect.gen(function*() {
        vi.spyOn(SqliteFile.prototype, "setVersion").mockImplementationOnce(() => {
          throw Object.assign(new Error("full"), { code: "ERR_SQLITE_ERROR", errcode: 13 })
        })
        const reader = yield* backend.begin
        let seen: string | undefined
        assert.strictEqual(
          yield* outcome(withDriver(backend, (driver) =>
            commit(driver, [put("a", "1")], {
              accepted: () => {
                seen = Effect.runSync(get(reader, "a"))
              }
            }))),
          "DiskFull"
        )
        vi.restoreAllMocks()
        assert.strictEqual(seen, "1")
        assert.strictEqual(
          yield* outcome(commit(reader, [put("b", "1")], { reads: [point("a")] })),
          "TransactionTooOld"
        )
        reader.close()
      })))

  it.live("a commit waits for another process's write lock without blocking reads", () =>
    Effect.gen(function*() {
      const { filename } = makeDatabasePath("locked")
      yield* withBackend(filename, (backend) =>
        Effect.gen(function*() {
          const other = new DatabaseSync(filename)
          other.exec("BEGIN IMMEDIATE")
          const execute = vi.spyOn(SqliteFile.prototype, "execute")
          const rejected = () => execute.mock.results.filter(({ type }) => type === "throw").length
          const waiting = yield* Effect.forkChild(write(backend, put("a", "1")))
          // Reads succeed while the writer retries.
          yield* until(Effect.map(withDriver(backend, (driver) => get(driver, "b")), rejected), (count) => count >= 5)
            .pipe(
              Effect.ensuring(Effect.sync(() => execute.mockRestore()))
            )
          assert.strictEqual(waiting.pollUnsafe(), undefined)
          other.exec("COMMIT")
          yield* Fiber.join(waiting)
          assert.strictEqual(yield* withDriver(backend, (driver) => get(driver, "a")), "1")
          other.close()
        }))
    }))
})
