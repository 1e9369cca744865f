/**
 * A process that opens one database twice loses no acknowledged commit when other processes open and close the database
 * and the process is then killed.
 */
import { assert, describe, it } from "@effect/vitest"
import { Effect, Fiber } from "effect"
import type { BackendError } from "effect-dgen"
import { type ChildProcess, fork } from "node:child_process"
import * as fs from "node:fs"
import * as path from "node:path"
import { fileURLToPath } from "node:url"
import { Worker } from "node:worker_threads"
import { get, put, withDriver, write } from "../../support/driver.ts"
import { skipUnless } from "../../support/skipUnless.ts"
import { temporaryFolder } from "../../support/temporary.ts"
import { countKeyPrefix, withBackend, writeKeys } from "./support.ts"

const folder = temporaryFolder()

const OPEN_METHODS = [
  "a running worker thread",
  "a worker thread that exits",
  "another copy of the library",
  "a hard link",
  "a symbolic link",
  "a relative path"
]

/** Copies the library's sources to a directory in which their imports resolve. */
const copyLibrary = (): string => {
  const root = fileURLToPath(new URL("../../..", import.meta.url))
  const copy = path.join(folder, "copy")
  fs.cpSync(path.join(root, "src"), path.join(copy, "src"), { recursive: true })
  fs.copyFileSync(path.join(root, "package.json"), path.join(copy, "package.json"))
  fs.symlinkSync(path.join(root, "node_modules"), path.join(copy, "node_modules"), "junction")
  return copy
}

const awaitMessage = (child: ChildProcess, message: string) =>
  Effect.callback<void>((resume) => {
    child.on("message", (received) => received === message && resume(Effect.void))
    child.once("close", () => resume(Effect.die(new Error(`the child process exited before it sent "${message}"`))))
  })

const killChild = (child: ChildProcess) =>
  Effect.callback<void>((resume) => {
    child.once("close", () => resume(Effect.void))
    child.kill("SIGKILL")
  })

const openError = (filename: string): Effect.Effect<BackendError.BackendError> =>
  Effect.flip(withBackend(filename, () => Effect.void)) as never

describe("SqliteBackend with a database that is open twice in one process", () => {
  const copy = copyLibrary()
  for (const method of OPEN_METHODS) {
    it.live(`a killed process loses no acknowledged commit after it opened its database a second time through ${method}`, () =>
      Effect.gen(function*() {
        if (method === "a symbolic link") skipUnless("symbolic links")
        const filename = path.join(folder, `${method}.db`)
        const child = fork(path.join(import.meta.dirname, "multipleOpensChild.ts"), [filename, method, copy])
        yield* awaitMessage(child, "open")
        // The last connection to close deletes the WAL, so this process must detect that the child still has it open.
        for (let i = 0; i < 3; i++) {
          yield* withBackend(filename, (backend) => withDriver(backend, (d) => get(d, "first")))
        }
        assert.isTrue(fs.existsSync(`${filename}-wal`))
        const written = yield* Effect.forkChild(awaitMessage(child, "written"), { startImmediately: true })
        child.send("go")
        yield* Fiber.join(written)
        yield* killChild(child)
        fs.rmSync(`${filename}.hard`, { force: true })
        yield* withBackend(filename, (backend) =>
          Effect.gen(function*() {
            assert.strictEqual(yield* countKeyPrefix(backend, 20), 20)
          }))
      }))
  }

  it.live("layers that open one database under different names see each other's writes immediately", () =>
    Effect.gen(function*() {
      skipUnless("symbolic links")
      const filename = path.join(folder, "names.db")
      const [soft, early, hard] = ["soft", "early", "hard"].map((name) => `${filename}.${name}`) as [
        string,
        string,
        string
      ]
      // The target of this link does not exist yet.
      fs.symlinkSync(filename, early)
      yield* withBackend(early, (first) =>
        Effect.gen(function*() {
          yield* write(first, put("a", "1"))
          assert.isTrue(fs.existsSync(`${filename}-version`))
          fs.symlinkSync(filename, soft)
          fs.linkSync(filename, hard)
          for (const name of [filename, soft, hard, path.relative(".", filename)]) {
            yield* withBackend(name, (backend) =>
              Effect.gen(function*() {
                yield* write(backend, put("b", name))
                assert.strictEqual(yield* withDriver(first, (driver) => get(driver, "b")), name)
              }))
          }
        }))
    }))

  it.live("a database is rejected under a hard link that was never used, and opens under its original name", () =>
    Effect.gen(function*() {
      const filename = path.join(folder, "linked.db")
      yield* withBackend(filename, (backend) => writeKeys(backend, 0, 3))
      fs.linkSync(filename, `${filename}.hard`)
      const { reason } = yield* openError(`${filename}.hard`)
      assert.strictEqual(reason._tag, "InvalidArgument")
      assert.match(reason.message, /another hard link/)
      yield* withBackend(filename, (backend) => writeKeys(backend, 3, 3))
    }))

  it.live("terminating a worker thread that has the database open leaves no lock behind", () =>
    Effect.gen(function*() {
      const filename = path.join(folder, "ended.db")
      yield* withBackend(filename, (backend) =>
        Effect.gen(function*() {
          const running = new Worker(new URL("./multipleOpensWorker.ts", import.meta.url), {
            workerData: { filename, stays: true }
          })
          yield* Effect.callback<void>((resume) => void running.once("message", () => resume(Effect.void)))
          yield* Effect.promise(() => running.terminate())
          assert.strictEqual(yield* withDriver(backend, (driver) => get(driver, "worker")), "1")
          yield* writeKeys(backend, 0, 5)
        }))
    }))
})
