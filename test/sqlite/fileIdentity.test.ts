// @module-tag slow
/** Files that somebody takes away while a process has them open: what is answered after that is nowhere, so nothing is. */
import { assert, describe, it } from "@effect/vitest"
import { Effect, Fiber, Layer, Logger, Schema } from "effect"
import { BackendError, DgenServer, SqliteBackend, Tenant } from "effect-dgen"
import { type ChildProcess, fork } from "node:child_process"
import * as fs from "node:fs"
import * as path from "node:path"
import { DatabaseSync } from "node:sqlite"
import { vi } from "vitest"
import { SqliteFile } from "../../src/internal/backend/sqlite/database.ts"
import { DirectoryStat, SETTLE_MILLIS } from "../../src/internal/backend/sqlite/directoryStat.ts"
import { bytes, commit, get, outcome, put, withDriver, write } from "../support/driver.ts"
import { temporaryFolder } from "../support/temporary.ts"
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
    child.once("close", () => resume(Effect.die(new Error("the process ended too early"))))
  })

const killChild = (child: ChildProcess) =>
  Effect.callback<void>((resume) => {
    child.once("close", () => resume(Effect.void))
    child.kill("SIGKILL")
  })

interface Tampering {
  readonly tamper: (filename: string) => void
  readonly pattern: RegExp
  /** Whether what was answered before is at the path all the same. */
  readonly preservesCommits: boolean
}

const remove = (...suffixes: ReadonlyArray<string>) => (filename: string) => {
  for (const suffix of suffixes) fs.rmSync(filename + suffix)
}

const tamperings: Record<string, Tampering> = {
  "the database is removed": { tamper: remove(""), pattern: /app\.db was removed/, preservesCommits: false },
  "all is removed": { tamper: remove("", "-wal", "-shm", "-version"), pattern: /app\.db was removed/, preservesCommits: false },
  "its folder is moved": {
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
  "an empty file is put in its place": {
    tamper: (filename) => {
      fs.rmSync(filename)
      fs.writeFileSync(filename, "")
    },
    pattern: /app\.db was replaced/,
    preservesCommits: false
  },
  "the database is emptied": {
    tamper: (filename) => fs.truncateSync(filename, 0),
    pattern: /app\.db was cut off/,
    preservesCommits: false
  },
  "the database is cut": {
    tamper: (filename) => fs.truncateSync(filename, fs.statSync(filename).size - 1),
    pattern: /app\.db was cut off/,
    preservesCommits: false
  },
  "the log is removed": { tamper: remove("-wal"), pattern: /app\.db-wal was removed/, preservesCommits: true },
  "log and -shm are removed": { tamper: remove("-wal", "-shm"), pattern: /app\.db-wal was removed/, preservesCommits: true },
  "-shm is removed": { tamper: remove("-shm"), pattern: /app\.db-shm was removed/, preservesCommits: true },
  "an empty log is put in its place": {
    tamper: (filename) => {
      fs.rmSync(`${filename}-wal`)
      fs.writeFileSync(`${filename}-wal`, "")
    },
    pattern: /app\.db-wal was replaced/,
    preservesCommits: true
  },
  "the log is emptied": {
    tamper: (filename) => fs.truncateSync(`${filename}-wal`, 0),
    pattern: /app\.db-wal was cut off/,
    preservesCommits: false
  },
  "the log is cut": {
    tamper: (filename) => fs.truncateSync(`${filename}-wal`, fs.statSync(`${filename}-wal`).size / 2),
    pattern: /app\.db-wal was cut off/,
    preservesCommits: false
  }
}

class Counter extends DgenServer.Service<Counter>()("Tally", {
  state: Schema.Int,
  messages: { Add: DgenServer.call({ success: Schema.Int }) }
}) {}

const counter = Counter.behaviour({
  init: Effect.succeed(0),
  handlers: { Add: (_, count) => DgenServer.reply(count + 1, count + 1) }
})

describe.skipIf(process.platform === "win32")("SqliteBackend while a process has its file open", () => {
  for (const [name, { preservesCommits, pattern, tamper }] of Object.entries(tamperings)) {
    it.live(`${name}: no commit after it is answered, and no read for long`, () =>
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
          assert.match(message, /start again/)
        }
        assert.strictEqual(acknowledged, 20)
        assert.lengthOf(errors, 6)
        yield* killChild(child)
        if (!preservesCommits) return
        yield* withBackend(filename, (backend) =>
          Effect.gen(function*() {
            assert.strictEqual(yield* countKeyPrefix(backend, acknowledged), acknowledged)
          }))
      }).pipe(Effect.scoped))
  }

  it.live("an older state is written over it: no commit after it is answered", () =>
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

  it.live("what is wanted of it ends: a watch is told", () =>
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

  for (const mode of ["inline", "through the queue"]) {
    it.live(`calls ${mode} are refused at once, and the scope of their server closes`, () =>
      Effect.gen(function*() {
        const filename = makeDatabasePath(mode)
        const store = Tenant.layer(["tally"]).pipe(Layer.provide(SqliteBackend.layer({ filename })))
        yield* Effect.gen(function*() {
          const server = yield* Counter.start(counter, { tuid: ["tally"] })
          const client = mode === "inline" ? server : yield* Counter.client({ tuid: ["tally"] })
          assert.strictEqual(yield* client.call("Add"), 1)
          fs.rmSync(filename)
          for (let i = 0; i < 5; i++) {
            const error = yield* Effect.flip(client.call("Add"))
            assert.isTrue(BackendError.isBackendError(error) && error.reason._tag === "Corrupt", String(error))
          }
        }).pipe(Effect.scoped, Effect.provide(store), Effect.provide(Logger.layer([])))
      }))
  }

  it.live("whoever gave up the right to look goes on", () =>
    Effect.gen(function*() {
      const filename = makeDatabasePath("rights")
      yield* withBackend(filename, (backend) =>
        Effect.gen(function*() {
          yield* writeKeys(backend, 0, 1)
          const user = process.getuid!()
          fs.chmodSync(path.dirname(filename), 0o000)
          // permissions do not bind the superuser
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

  it.live("opened again, after the files are right again, it goes on", () =>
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
          // a commit that failed because its files were away may be in them
          assert.isAtLeast(yield* countKeyPrefix(backend, 4), 3)
          yield* writeKeys(backend, 3, 3)
        }))
    }))

  it.live("nothing is wrong while processes and tools come, copy the log, cut it, give pages back, and go", () =>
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

describe.skipIf(process.platform === "win32")("a file in a folder that has not changed for a while", () => {
  /** Looks until the folder answers for its files; gives whether it came to that. */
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
    it(`${name}: the very next look finds it`, ({ onTestFinished, skip }) => {
      const file = SqliteFile.open(makeDatabasePath(`still, ${name}`))
      onTestFinished(() => file.close())
      for (let version = 2; version < 20; version++) file.setVersion(version)
      skip(!settleDirectory(file), "the folders of this file system are not relied on")
      tamper(file.filename)
      assert.throws(() => file.checkIdentity(0), pattern)
      if (!preservesCommits) assert.throws(() => file.recordDurableVersion(19), pattern)
    })
  }

  it("the database is overwritten with an older one of its length: the very next look finds it", ({ onTestFinished }) => {
    const filename = makeDatabasePath("still, overwritten")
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
    assert.throws(() => file.checkIdentity(0), /overwritten with an older one/)
  })

  it("a folder's time is not relied on while another change could leave the same one", ({ onTestFinished }) => {
    const now = vi.spyOn(performance, "now").mockReturnValue(0)
    onTestFinished(() => now.mockRestore())
    const directory = new DirectoryStat(path.dirname(makeDatabasePath("young")))
    for (const millis of [0, 0, 1, SETTLE_MILLIS - 1, SETTLE_MILLIS - 1, SETTLE_MILLIS]) {
      now.mockReturnValue(millis)
      assert.isFalse(directory.isUnchanged())
    }
  })
})
