/**
 * Database files that are deleted, replaced or truncated while a process has them open. Later commits would be lost, so
 * the process must not acknowledge any.
 */
import { assert, beforeEach, describe, it } from "@effect/vitest"
import { Effect, Fiber, Layer, Logger, Schema } from "effect"
import { BackendError, DgenServer, SqliteBackend, Tenant } from "effect-dgen"
import { type ChildProcess, fork } from "node:child_process"
import * as fs from "node:fs"
import * as path from "node:path"
import { DatabaseSync } from "node:sqlite"
import { vi } from "vitest"
import { SqliteFile } from "../../../src/internal/backend/sqlite/database.ts"
import { DirectoryStat, SETTLE_MILLIS } from "../../../src/internal/backend/sqlite/directoryStat.ts"
import { bytes, commit, get, outcome, put, withDriver, write } from "../../support/driver.ts"
import { skipUnless } from "../../support/skipUnless.ts"
import { temporaryFolder } from "../../support/temporary.ts"
import { NIGHTLY } from "../../support/tier.ts"
import type { CommitReport } from "./fileIdentityChild.ts"
import { countKeyPrefix, withBackend, writeKeys } from "./support.ts"

const folder = temporaryFolder()

const makeDatabasePath = (name: string): string => {
  const dir = path.join(folder, name)
  fs.mkdirSync(dir)
  return path.join(dir, "app.db")
}

const nextMessage = <A>(child: ChildProcess) =>
  Effect.callback<A>((resume) => {
    child.once("message", (message) => resume(Effect.succeed(message as A)))
    child.once("close", () => resume(Effect.die(new Error("the child process exited too early"))))
  })

const killChild = (child: ChildProcess) =>
  Effect.callback<void>((resume) => {
    child.once("close", () => resume(Effect.void))
    child.kill("SIGKILL")
  })

interface Tampering {
  readonly tamper: (filename: string) => void
  readonly pattern: RegExp
  /** Whether the commits acknowledged earlier can still be read from the original path. */
  readonly preservesCommits: boolean
}

const remove = (...suffixes: ReadonlyArray<string>) => (filename: string) => {
  for (const suffix of suffixes) fs.rmSync(filename + suffix)
}

const tamperings: Record<string, Tampering> = {
  "the database is deleted": { tamper: remove(""), pattern: /app\.db was removed/, preservesCommits: false },
  "all files are deleted": {
    tamper: remove("", "-wal", "-shm", "-version"),
    pattern: /app\.db was removed/,
    preservesCommits: false
  },
  "the directory is moved": {
    tamper: (filename) => fs.renameSync(path.dirname(filename), `${path.dirname(filename)} moved`),
    pattern: /app\.db was removed/,
    preservesCommits: false
  },
  "the database is replaced by a copy": {
    tamper: (filename) => {
      fs.copyFileSync(filename, `${filename}.copy`)
      fs.renameSync(`${filename}.copy`, filename)
    },
    pattern: /app\.db was replaced/,
    preservesCommits: false
  },
  "the database is replaced by an empty file": {
    tamper: (filename) => {
      fs.rmSync(filename)
      fs.writeFileSync(filename, "")
    },
    pattern: /app\.db was replaced/,
    preservesCommits: false
  },
  "the database is emptied": {
    tamper: (filename) => fs.truncateSync(filename, 0),
    pattern: /app\.db was truncated/,
    preservesCommits: false
  },
  "the database is truncated": {
    tamper: (filename) => fs.truncateSync(filename, fs.statSync(filename).size - 1),
    pattern: /app\.db was truncated/,
    preservesCommits: false
  },
  "the WAL is deleted": { tamper: remove("-wal"), pattern: /app\.db-wal was removed/, preservesCommits: true },
  "the WAL and the -shm file are deleted": {
    tamper: remove("-wal", "-shm"),
    pattern: /app\.db-wal was removed/,
    preservesCommits: true
  },
  "the -shm file is deleted": { tamper: remove("-shm"), pattern: /app\.db-shm was removed/, preservesCommits: true },
  "the WAL is replaced by an empty file": {
    tamper: (filename) => {
      fs.rmSync(`${filename}-wal`)
      fs.writeFileSync(`${filename}-wal`, "")
    },
    pattern: /app\.db-wal was replaced/,
    preservesCommits: true
  },
  "the WAL is emptied": {
    tamper: (filename) => fs.truncateSync(`${filename}-wal`, 0),
    pattern: /app\.db-wal was truncated/,
    preservesCommits: false
  },
  "the WAL is truncated": {
    tamper: (filename) => fs.truncateSync(`${filename}-wal`, fs.statSync(`${filename}-wal`).size / 2),
    pattern: /app\.db-wal was truncated/,
    preservesCommits: false
  }
}

class Counter extends DgenServer.Service<Counter>()("Counter", {
  state: Schema.Int,
  messages: { Add: DgenServer.call({ success: Schema.Int }) }
}) {}

const counter = Counter.behaviour({
  init: Effect.succeed(0),
  handlers: { Add: (_, count) => DgenServer.reply(count + 1, count + 1) }
})

describe("SqliteBackend with files that change while they are open", () => {
  beforeEach(() => skipUnless("removal of open files"))

  for (const [name, { preservesCommits, pattern, tamper }] of Object.entries(tamperings)) {
    // The tests of the identity check below cover each tampering without a child process.
    const tier = /^the (database|WAL) is (deleted|truncated)$/.test(name) ? {} : NIGHTLY
    it.live(`after ${name}, every commit fails immediately and reads fail soon`, () =>
      Effect.gen(function*() {
        const filename = makeDatabasePath(name)
        const child = fork(path.join(import.meta.dirname, "fileIdentityChild.ts"), [filename])
        yield* Effect.addFinalizer(() => Effect.sync(() => child.kill("SIGKILL")))
        yield* nextMessage(child)
        tamper(filename)
        const report = yield* Effect.forkChild(nextMessage<CommitReport>(child), { startImmediately: true })
        child.send("go")
        const { acknowledged, errors } = yield* Fiber.join(report)
        for (const { message, tag } of errors) {
          assert.strictEqual(tag, "Corrupt")
          assert.match(message, pattern)
          assert.match(message, /and restart/)
        }
        assert.strictEqual(acknowledged, 20)
        assert.lengthOf(errors, 6)
        yield* killChild(child)
        if (!preservesCommits) return
        yield* withBackend(filename, (backend) =>
          Effect.gen(function*() {
            assert.strictEqual(yield* countKeyPrefix(backend, acknowledged), acknowledged)
          }))
      }).pipe(Effect.scoped), tier)
  }

  it.live("commits and reads fail after the open database is overwritten with an older copy", () =>
    Effect.gen(function*() {
      const filename = makeDatabasePath("overwritten")
      yield* withBackend(filename, (backend) =>
        Effect.gen(function*() {
          yield* writeKeys(backend, 0, 3)
          const older = fs.readFileSync(filename)
          const tool = new DatabaseSync(filename)
          tool.exec("PRAGMA wal_checkpoint(TRUNCATE)")
          tool.close()
          yield* writeKeys(backend, 3, 3)
          const file = fs.openSync(filename, "r+")
          fs.writeSync(file, older)
          fs.closeSync(file)
          assert.strictEqual(yield* outcome(writeKeys(backend, 6, 1)), "Corrupt")
          assert.strictEqual(yield* outcome(withDriver(backend, (driver) => get(driver, "k0000"))), "Corrupt")
        }))
    }))

  for (const wal of ["has all commits", "was checkpointed after the backup"]) {
    it.live(`commits and reads fail after a backup is copied over the open database, whose WAL ${wal}`, () => {
      const filename = makeDatabasePath(`backup, ${wal}`)
      return withBackend(filename, (backend) =>
        Effect.gen(function*() {
          yield* writeKeys(backend, 0, 3)
          const tool = new DatabaseSync(filename)
          tool.prepare("VACUUM INTO ?").run(`${filename}.backup`)
          yield* writeKeys(backend, 3, 3)
          if (wal !== "has all commits") tool.exec("PRAGMA wal_checkpoint(TRUNCATE)")
          tool.close()
          yield* writeKeys(backend, 6, 3)
          fs.writeFileSync(filename, fs.readFileSync(`${filename}.backup`))
          assert.strictEqual(yield* outcome(writeKeys(backend, 9, 1)), "Corrupt")
          assert.strictEqual(yield* outcome(withDriver(backend, (driver) => get(driver, "k0000"))), "Corrupt")
        }))
    })
  }

  it.live("a watch fires when the open database is deleted, and the next read fails", () =>
    Effect.gen(function*() {
      const filename = makeDatabasePath("watched")
      yield* withBackend(filename, (backend) =>
        Effect.gen(function*() {
          yield* write(backend, put("a", "1"))
          yield* Effect.callback<void>((resume) => {
            const watch = { key: bytes("a"), fire: () => resume(Effect.void), fail: () => {}, onCancel: undefined }
            Effect.runFork(Effect.andThen(
              withDriver(backend, (driver) => commit(driver, [], { watches: [watch] })),
              Effect.sync(() => fs.rmSync(filename))
            ))
          })
          assert.strictEqual(yield* outcome(withDriver(backend, (driver) => get(driver, "a"))), "Corrupt")
        }))
    }))

  for (const mode of ["inline", "queued"]) {
    it.live(`${mode} calls fail immediately after the database is deleted, and the server's scope still closes`, () =>
      Effect.gen(function*() {
        const filename = makeDatabasePath(mode)
        const store = Tenant.layer(["counter"]).pipe(Layer.provide(SqliteBackend.layer({ filename })))
        yield* Effect.gen(function*() {
          const server = yield* Counter.start(counter, { tuid: ["counter"] })
          const client = mode === "inline" ? server : yield* Counter.client({ tuid: ["counter"] })
          assert.strictEqual(yield* client.call("Add"), 1)
          fs.rmSync(filename)
          for (let i = 0; i < 5; i++) {
            const error = yield* Effect.flip(client.call("Add"))
            assert.isTrue(BackendError.isBackendError(error) && error.reason._tag === "Corrupt", String(error))
          }
        }).pipe(Effect.scoped, Effect.provide(store), Effect.provide(Logger.layer([])))
      }))
  }

  it.live("a process keeps committing after it loses permission to access the database's directory", () =>
    Effect.gen(function*() {
      skipUnless("POSIX users and permissions")
      const filename = makeDatabasePath("permissions")
      yield* withBackend(filename, (backend) =>
        Effect.gen(function*() {
          yield* writeKeys(backend, 0, 1)
          const user = process.getuid!()
          fs.chmodSync(path.dirname(filename), 0o000)
          // Root ignores file permissions.
          if (user === 0) process.seteuid!(65_534)
          yield* Effect.ensuring(
            writeKeys(backend, 1, 1),
            Effect.sync(() => {
              if (user === 0) process.seteuid!(0)
              fs.chmodSync(path.dirname(filename), 0o755)
            })
          )
          assert.strictEqual(yield* countKeyPrefix(backend, 2), 2)
        }))
    }))

  it.live("a database that was moved away and back accepts commits again only after it is reopened", () =>
    Effect.gen(function*() {
      const filename = makeDatabasePath("again")
      yield* withBackend(filename, (backend) =>
        Effect.gen(function*() {
          yield* writeKeys(backend, 0, 3)
          fs.renameSync(filename, `${filename}.away`)
          assert.strictEqual(yield* outcome(writeKeys(backend, 3, 1)), "Corrupt")
          fs.renameSync(`${filename}.away`, filename)
          assert.strictEqual(yield* outcome(writeKeys(backend, 3, 1)), "Corrupt")
        }))
      yield* withBackend(filename, (backend) =>
        Effect.gen(function*() {
          // A commit that failed because the file was moved may still have been written to it.
          assert.isAtLeast(yield* countKeyPrefix(backend, 4), 3)
          yield* writeKeys(backend, 3, 3)
        }))
    }))

  it.live("checkpoints and vacuums by other connections are not mistaken for tampering", () =>
    Effect.gen(function*() {
      const filename = makeDatabasePath("tools")
      yield* withBackend(filename, (backend) =>
        Effect.gen(function*() {
          for (let i = 0; i < 10; i++) {
            yield* writeKeys(backend, 10 * i, 10)
            yield* write(backend, put("large", "x".repeat(90_000)))
            const db = new DatabaseSync(filename, { timeout: 1_000 })
            db.exec("PRAGMA wal_checkpoint(TRUNCATE)")
            yield* write(backend, { op: "clear", key: bytes("large") })
            db.exec(i % 2 === 0 ? "PRAGMA incremental_vacuum" : "VACUUM")
            db.exec("PRAGMA wal_checkpoint(TRUNCATE)")
            db.close()
          }
          assert.strictEqual(yield* countKeyPrefix(backend, 100), 100)
        }))
    }))
})

describe(
  "file identity checks in a directory that has not changed recently",
  () => {
    beforeEach(() => skipUnless("removal of open files"))

    /** Repeats the identity check until it relies on the directory's timestamp. Returns whether that happened. */
    const settleDirectory = (file: SqliteFile): boolean => {
      const spy = vi.spyOn(DirectoryStat.prototype, "isUnchanged")
      const isSettled = () => spy.mock.results.at(-1)?.value === true
      // The kernel's clock must tick between checks. Counting checks instead of time keeps a stall from ending the loop early.
      for (let checks = 0; checks < 20 && !isSettled(); checks++) {
        Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, SETTLE_MILLIS / 2)
        file.checkIdentity(0)
      }
      const settled = isSettled()
      spy.mockRestore()
      return settled
    }

    for (const [name, { preservesCommits, pattern, tamper }] of Object.entries(tamperings)) {
      it(`the next identity check in a settled directory detects that ${name}`, ({ onTestFinished, skip }) => {
        const file = SqliteFile.open(makeDatabasePath(`settled, ${name}`))
        onTestFinished(() => file.close())
        for (let version = 2; version < 20; version++) file.setVersion(version)
        skip(!settleDirectory(file), "directory timestamps are not trusted on this file system")
        tamper(file.filename)
        assert.throws(() => file.checkIdentity(0), pattern)
        if (!preservesCommits) assert.throws(() => file.recordDurableVersion(19), pattern)
      })
    }

    it("a commit in a truncated WAL is not acknowledged, even if the -shm file was also deleted", ({ onTestFinished }) => {
      const file = SqliteFile.open(makeDatabasePath("truncated, without -shm"))
      onTestFinished(() => file.close())
      file.setVersion(2)
      file.checkIdentity(0)
      fs.truncateSync(`${file.filename}-wal`)
      fs.rmSync(`${file.filename}-shm`)
      assert.throws(() => file.recordDurableVersion(2), /-wal was truncated/)
      assert.throws(() => file.recordDurableVersion(2), /All further reads and commits fail/)
    })

    it("the next identity check detects that the database was overwritten with an older copy of the same size", ({ onTestFinished }) => {
      const filename = makeDatabasePath("settled, overwritten")
      SqliteFile.open(filename).close()
      const older = fs.readFileSync(filename)
      const before = SqliteFile.open(filename)
      before.setVersion(2)
      before.close()
      const file = SqliteFile.open(filename)
      onTestFinished(() => file.close())
      file.setVersion(3)
      settleDirectory(file)
      assert.strictEqual(fs.statSync(filename).size, older.length)
      fs.writeFileSync(filename, older)
      assert.throws(() => file.checkIdentity(0), /overwritten with an older copy.*restore a backup before/)
    })

    it("a directory's timestamp is not trusted while another change could produce the same timestamp", ({ onTestFinished }) => {
      const now = vi.spyOn(performance, "now").mockReturnValue(0)
      onTestFinished(() => now.mockRestore())
      const directory = new DirectoryStat(path.dirname(makeDatabasePath("recent")))
      for (const millis of [0, 0, 1, SETTLE_MILLIS - 1, SETTLE_MILLIS - 1, SETTLE_MILLIS]) {
        now.mockReturnValue(millis)
        assert.isFalse(directory.isUnchanged())
      }
    })
  }
)
