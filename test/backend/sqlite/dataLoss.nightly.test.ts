/** A SQLite file that lost its latest commits is rejected. A file that lost nothing is never rejected. */
import { assert, beforeEach, describe, it } from "@effect/vitest"
import { Effect } from "effect"
import type { BackendError } from "effect-dgen"
import { type ChildProcess, execFileSync, fork } from "node:child_process"
import nodeFs, * as fs from "node:fs"
import { syncBuiltinESMExports } from "node:module"
import * as path from "node:path"
import { DatabaseSync } from "node:sqlite"
import { crc32 } from "node:zlib"
import { vi } from "vitest"
import { SqliteFile } from "../../../src/internal/backend/sqlite/database.ts"
import { VersionFile } from "../../../src/internal/backend/sqlite/versionFile.ts"
import { outcome } from "../../support/driver.ts"
import { skipUnless } from "../../support/skipUnless.ts"
import { temporaryFolder } from "../../support/temporary.ts"
import { countKeyPrefix, withBackend, writeKeys } from "./support.ts"

const folder = temporaryFolder()

/** Number of commits that produces a WAL of several hundred pages without triggering a checkpoint. */
const COMMITS = 50

const makeDatabasePath = (name: string): string => {
  const dir = path.join(folder, name)
  fs.mkdirSync(dir)
  return path.join(dir, "app.db")
}

const awaitExit = (child: ChildProcess, kill = false) =>
  Effect.callback<void>((resume) => {
    child.once("close", () => resume(Effect.void))
    if (kill) child.kill("SIGKILL")
  })

/** Starts a child process and waits until it has written its keys. The child keeps the file open. */
const startWriter = (filename: string, from: number, count: number) =>
  Effect.callback<ChildProcess>((resume) => {
    const child = fork(path.join(import.meta.dirname, "commitsChild.ts"), [filename, `${from}`, `${count}`])
    child.once("message", () => resume(Effect.succeed(child)))
    child.once("close", () => resume(Effect.die(new Error("the child process exited before it wrote its keys"))))
  })

/** Creates a database with a non-empty WAL by killing a process after its commits. */
const makeCrashedDatabase = (name: string) =>
  Effect.gen(function*() {
    const filename = makeDatabasePath(name)
    yield* awaitExit(yield* startWriter(filename, 0, COMMITS), true)
    assert.isAbove(fs.statSync(`${filename}-wal`).size, 0)
    return filename
  })

const assertKeyCount = (filename: string, keys: number) =>
  withBackend(filename, (backend) =>
    Effect.gen(function*() {
      assert.strictEqual(yield* countKeyPrefix(backend, keys), keys)
    }))

const openError = (filename: string): Effect.Effect<BackendError.BackendError> =>
  Effect.flip(withBackend(filename, () => Effect.void)) as never

/** Returns the exact contents of the data files. SQLite's `-shm` file contains no data. */
const snapshot = (filename: string) =>
  ["", "-wal", "-version"].map((suffix) =>
    fs.existsSync(filename + suffix) ? fs.readFileSync(filename + suffix).toString("hex") : undefined
  )

/** Asserts that repeated attempts to open the database fail and leave its files unchanged. */
const assertOpenFails = (filename: string, pattern: RegExp) =>
  Effect.gen(function*() {
    const before = snapshot(filename)
    for (let i = 0; i < 3; i++) {
      const { reason } = yield* openError(filename)
      assert.strictEqual(reason._tag, "Corrupt")
      assert.match(reason.message, pattern)
      assert.include(reason.message, `delete ${filename}-version`)
      assert.deepStrictEqual(snapshot(filename), before)
    }
  })

const ALL_COMMITS_LOST = new RegExp(
  `about ${COMMITS} of its latest commits: it is at version 1 but had reached version ${COMMITS + 1}\\.`
)

const damages: Record<string, { readonly damage: (wal: string, size: number) => void; readonly pattern: RegExp }> = {
  removed: { damage: (wal) => fs.rmSync(wal), pattern: ALL_COMMITS_LOST },
  emptied: { damage: (wal) => fs.truncateSync(wal), pattern: ALL_COMMITS_LOST },
  truncated: {
    damage: (wal, size) => fs.truncateSync(wal, size / 2),
    pattern: /about \d+ of its latest commits: it is at version \d\d but/
  },
  "filled with garbage": {
    damage: (wal, size) => fs.writeFileSync(wal, new Uint8Array(size).fill(0xa5)),
    pattern: ALL_COMMITS_LOST
  }
}

describe("SqliteBackend with a damaged WAL", () => {
  for (const [name, { damage, pattern }] of Object.entries(damages)) {
    it.live(`a database whose WAL was ${name} after a crash is rejected unchanged, and is complete once the WAL is restored`, () =>
      Effect.gen(function*() {
        const filename = yield* makeCrashedDatabase(name)
        const wal = fs.readFileSync(`${filename}-wal`)
        damage(`${filename}-wal`, wal.length)
        yield* assertOpenFails(filename, pattern)
        fs.writeFileSync(`${filename}-wal`, wal)
        yield* assertKeyCount(filename, COMMITS)
      }))
  }

  it.live("deleting the version file accepts the data loss, and the database continues from the older state", () =>
    Effect.gen(function*() {
      const filename = yield* makeCrashedDatabase("accepted")
      fs.truncateSync(`${filename}-wal`, fs.statSync(`${filename}-wal`).size / 2)
      assert.strictEqual((yield* openError(filename)).reason._tag, "Corrupt")
      fs.rmSync(`${filename}-version`)
      const count = yield* withBackend(filename, (backend) =>
        Effect.gen(function*() {
          const count = yield* countKeyPrefix(backend, COMMITS)
          yield* writeKeys(backend, count, 1)
          return count
        }))
      assert.isAbove(count, 0)
      assert.isBelow(count, COMMITS)
      yield* assertKeyCount(filename, count + 1)
    }))

  it.live("deleting the WAL of an open database fails further opens and commits, but loses no acknowledged commit", () =>
    Effect.gen(function*() {
      skipUnless("removal of open files")
      const filename = makeDatabasePath("open")
      yield* withBackend(filename, (backend) =>
        Effect.gen(function*() {
          yield* writeKeys(backend, 0, COMMITS)
          fs.rmSync(`${filename}-wal`)
          const other = yield* outcome(
            Effect.try({ try: () => SqliteFile.open(filename).version(), catch: (cause) => cause as never })
          )
          assert.include(["Unavailable", "Corrupt"], other)
          assert.strictEqual(yield* outcome(writeKeys(backend, COMMITS, 1)), "Corrupt")
        }))
      yield* assertKeyCount(filename, COMMITS)
    }))
})

describe("SqliteBackend with a database replaced by an older copy", () => {
  it.live("an older copy of the database is rejected until the version file is deleted", () =>
    Effect.gen(function*() {
      const filename = makeDatabasePath("older")
      yield* withBackend(filename, (backend) => writeKeys(backend, 0, 3))
      fs.copyFileSync(filename, `${filename}.backup`)
      yield* withBackend(filename, (backend) => writeKeys(backend, 3, 4))
      fs.copyFileSync(`${filename}.backup`, filename)
      yield* assertOpenFails(filename, /about 4 of its latest commits: it is at version 4 but had reached version 8\./)
      fs.rmSync(`${filename}-version`)
      yield* assertKeyCount(filename, 3)
    }))

  it.live("a lost database is rejected with the right version when its last commit followed an external commit", () =>
    Effect.gen(function*() {
      const filename = makeDatabasePath("after external")
      yield* withBackend(filename, (backend) =>
        Effect.gen(function*() {
          yield* awaitExit(yield* startWriter(filename, 0, 3), true)
          // This process has not seen the child's commits, so it still considers the database new.
          yield* writeKeys(backend, 3, 1)
        }))
      fs.rmSync(filename)
      yield* assertOpenFails(filename, /contained commits up to version 5\./)
    }))

  it.live("a missing or empty database is rejected, and is treated as new once the version file is deleted", () =>
    Effect.gen(function*() {
      const filename = makeDatabasePath("none")
      yield* withBackend(filename, (backend) => writeKeys(backend, 0, 3))
      fs.truncateSync(filename)
      yield* assertOpenFails(filename, /is missing or empty, but it contained commits up to version 4\./)
      fs.rmSync(filename)
      yield* assertOpenFails(filename, /is missing or empty, but it contained commits up to version 4\./)
      assert.isFalse(fs.existsSync(filename))
      fs.rmSync(`${filename}-version`)
      yield* assertKeyCount(filename, 0)
      yield* assertKeyCount(filename, 0)
    }))
})

describe("SqliteBackend with an intact database", () => {
  it.live("a database opens after a crash when another SQLite client has checkpointed its WAL", () =>
    Effect.gen(function*() {
      const filename = yield* makeCrashedDatabase("tool")
      const tool = new DatabaseSync(filename)
      assert.strictEqual(tool.prepare("SELECT count(*) AS count FROM kv").get()!.count, COMMITS)
      tool.close()
      assert.isFalse(fs.existsSync(`${filename}-wal`))
      yield* assertKeyCount(filename, COMMITS)
    }))

  it.live(
    "a database opens after two processes wrote to it in turns and one of them was killed each time",
    () =>
      Effect.gen(function*() {
        const filename = makeDatabasePath("turns")
        let keys = 0
        for (let turn = 0; turn < 2; turn++) {
          yield* withBackend(filename, (backend) =>
            Effect.gen(function*() {
              yield* writeKeys(backend, keys, 5)
              const child = yield* startWriter(filename, keys + 5, 5)
              // This commit follows the child's commits.
              yield* writeKeys(backend, keys + 10, 5)
              yield* awaitExit(child, true)
            }))
          keys += 15
          yield* awaitExit(yield* startWriter(filename, keys, 5), true)
          keys += 5
          yield* assertKeyCount(filename, keys)
        }
      }),
    120_000
  )

  it.live("a database opens when its version file is behind its commits, as after a power loss", () =>
    Effect.gen(function*() {
      const filename = makeDatabasePath("power")
      yield* withBackend(filename, (backend) => writeKeys(backend, 0, 2))
      const older = fs.readFileSync(`${filename}-version`)
      yield* awaitExit(yield* startWriter(filename, 2, 5), true)
      fs.writeFileSync(`${filename}-version`, older)
      yield* assertKeyCount(filename, 7)
    }))

  const recordCorruptions: Record<string, (record: Buffer) => Buffer> = {
    "is overwritten with garbage": (record) => Buffer.alloc(record.length, 0xa5),
    "has one flipped bit": (record) => Buffer.from(record.map((byte, i) => i === 10 ? byte ^ 1 : byte)),
    "contains an out-of-range version": (record) => {
      const changed = Buffer.from(record)
      changed.writeBigUInt64LE(2n ** 60n, 8)
      changed.writeUInt32LE(crc32(changed.subarray(0, 16)), 16)
      return changed
    },
    "is truncated": (record) => record.subarray(0, 10),
    "is empty": () => Buffer.alloc(0),
    "is too long": (record) => Buffer.concat([record, record])
  }
  for (const [name, change] of Object.entries(recordCorruptions)) {
    it.live(`a database whose version file ${name} opens, and detects data loss again`, () =>
      Effect.gen(function*() {
        const filename = makeDatabasePath(`record ${name}`)
        yield* withBackend(filename, (backend) => writeKeys(backend, 0, 3))
        fs.writeFileSync(`${filename}-version`, change(fs.readFileSync(`${filename}-version`)))
        yield* awaitExit(yield* startWriter(filename, 3, 2), true)
        fs.rmSync(`${filename}-wal`)
        yield* assertOpenFails(filename, /about 2 of its latest commits/)
      }))
  }

  const irregularFiles: Record<string, (file: string) => void> = {
    "a directory": (file) => fs.mkdirSync(file),
    "a pipe": (file) => execFileSync("mkfifo", [file]),
    "a symbolic link": (file) => {
      fs.writeFileSync(`${file}.other`, "")
      fs.symlinkSync(`${file}.other`, file)
    }
  }
  for (const [name, make] of Object.entries(irregularFiles)) {
    it.live(
      `a database whose version file is ${name} opens and commits without writing to another file`,
      () =>
        Effect.gen(function*() {
          skipUnless("mkfifo", "symbolic links")
          const filename = makeDatabasePath(`version is ${name}`)
          make(`${filename}-version`)
          yield* withBackend(filename, (backend) => writeKeys(backend, 0, 3))
          yield* assertKeyCount(filename, 3)
          if (fs.existsSync(`${filename}-version.other`)) {
            assert.strictEqual(fs.readFileSync(`${filename}-version.other`, "utf8"), "")
          }
        })
    )
  }

  it.live("commits succeed after the version file is deleted, and data loss is detected again after reopening", () =>
    Effect.gen(function*() {
      skipUnless("removal of open files")
      const filename = makeDatabasePath("deleted")
      yield* withBackend(filename, (backend) =>
        Effect.gen(function*() {
          yield* writeKeys(backend, 0, 3)
          fs.rmSync(`${filename}-version`)
          yield* writeKeys(backend, 3, 3)
        }))
      yield* assertKeyCount(filename, 6)
      yield* awaitExit(yield* startWriter(filename, 6, 2), true)
      fs.rmSync(`${filename}-wal`)
      yield* assertOpenFails(filename, /about 2 of its latest commits/)
    }))
})

describe("SqliteBackend with an unwritable version file", () => {
  it.live("commits succeed while the version file cannot be written, and the next commit updates it", () =>
    Effect.gen(function*() {
      const filename = makeDatabasePath("unwritable")
      yield* withBackend(filename, (backend) =>
        Effect.gen(function*() {
          const spy = vi.spyOn(nodeFs, "writeSync").mockImplementation(() => {
            throw Object.assign(new Error("no space left on device"), { code: "ENOSPC" })
          })
          syncBuiltinESMExports()
          yield* Effect.ensuring(
            writeKeys(backend, 0, 3),
            Effect.sync(() => {
              assert.strictEqual(spy.mock.calls.length, 3)
              spy.mockRestore()
              syncBuiltinESMExports()
            })
          )
          yield* writeKeys(backend, 3, 1)
        }))
      yield* assertKeyCount(filename, 4)
      fs.rmSync(filename)
      yield* assertOpenFails(filename, /up to version 5/)
    }))
})

describe("SqliteBackend file descriptors and permissions", () => {
  beforeEach(() => skipUnless("Linux"))

  const descriptorTarget = (fd: string): string | undefined => {
    try {
      return fs.readlinkSync(`/proc/self/fd/${fd}`, "utf8")
    } catch {
      // The descriptor that listed the directory is already closed.
      return undefined
    }
  }

  /** Returns the files in the database's directory that this process has open. */
  const openFiles = (filename: string) =>
    fs.readdirSync("/proc/self/fd").flatMap((fd) => {
      const target = descriptorTarget(fd)
      return target?.startsWith(path.dirname(filename)) === true ? [path.basename(target)] : []
    })

  it.live("all files are closed when the layer closes and when opening fails", () =>
    Effect.gen(function*() {
      const filename = makeDatabasePath("descriptors")
      yield* withBackend(filename, (backend) =>
        Effect.gen(function*() {
          yield* writeKeys(backend, 0, 3)
          assert.include(openFiles(filename), "app.db-version")
        }))
      assert.deepStrictEqual(openFiles(filename), [])
      yield* awaitExit(yield* startWriter(filename, 3, 2), true)
      fs.truncateSync(`${filename}-wal`, 100)
      yield* assertOpenFails(filename, /about 2 of its latest commits/)
      fs.rmSync(`${filename}-wal`)
      yield* assertOpenFails(filename, /about 2 of its latest commits/)
      assert.deepStrictEqual(openFiles(filename), [])
    }))

  it.live("the version file has the same owner, group and mode as the database", () =>
    Effect.gen(function*() {
      skipUnless("POSIX users and permissions")
      const filename = makeDatabasePath("modes")
      yield* withBackend(filename, (backend) => writeKeys(backend, 0, 1))
      fs.rmSync(`${filename}-version`)
      fs.chmodSync(filename, 0o660)
      if (process.getuid!() === 0) fs.chownSync(filename, 65_534, 65_534)
      yield* withBackend(filename, (backend) => writeKeys(backend, 1, 1))
      const [database, version] = ["", "-version"].map((suffix) => fs.statSync(filename + suffix))
      assert.strictEqual(version!.mode, database!.mode)
      assert.strictEqual(version!.uid, database!.uid)
      assert.strictEqual(version!.gid, database!.gid)
    }))
})

it("the version file stores versions above 32 bits, as in a store copied from FoundationDB", () => {
  const filename = makeDatabasePath("large version")
  SqliteFile.open(filename).close()
  const versions = new VersionFile(filename)
  versions.open()
  versions.write(2 ** 50 + 7)
  versions.close()
  assert.strictEqual(new VersionFile(filename).minVersion, 2 ** 50 + 7)
})
