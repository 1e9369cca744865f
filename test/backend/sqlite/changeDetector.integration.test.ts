/** File system events wake a watch as soon as an external commit is visible, without the fallback timer. */
import { assert, describe, it } from "@effect/vitest"
import { Effect } from "effect"
import type { Backend } from "effect-dgen"
import { type ChildProcess, fork } from "node:child_process"
import * as fs from "node:fs"
import * as path from "node:path"
import { beforeEach, vi } from "vitest"
import { bytes, commit, withDriver } from "../../support/driver.ts"
import { skipUnless } from "../../support/skipUnless.ts"
import { temporaryFolder } from "../../support/temporary.ts"
import { until } from "../../support/until.ts"
import { keyAt, withBackend } from "./support.ts"

type Service = Backend.Backend["Service"]

const folder = temporaryFolder()

const COMMITS = 20

/** Starts a child process that writes one key for each index that it receives. */
const startWriter = (filename: string) =>
  Effect.acquireRelease(
    Effect.callback<ChildProcess>((resume) => {
      const child = fork(path.join(import.meta.dirname, "changeDetectorChild.ts"), [filename])
      child.once("message", () => resume(Effect.succeed(child)))
      child.once("close", () => resume(Effect.die(new Error("the child process exited too early"))))
    }),
    (child) => Effect.sync(() => child.kill("SIGKILL"))
  )

/** Arms a watch on key `i`, asks the child process to write that key, and waits for the watch to fire. */
const awaitExternalWrite = (backend: Service, child: ChildProcess, i: number) =>
  Effect.callback<void>((resume) => {
    const watch = { key: bytes(keyAt(i)), fire: () => resume(Effect.void), fail: () => {}, onCancel: undefined }
    Effect.runFork(Effect.andThen(
      withDriver(backend, (driver) => commit(driver, [], { watches: [watch] })),
      Effect.sync(() => child.send(i))
    ))
  })

let isTimerEnabled = true

// Fake timers would not affect an interval that is already running, so every interval gets a switch from the start.
beforeEach(() => {
  isTimerEnabled = true
  const { setInterval } = globalThis
  const spy = vi.spyOn(globalThis, "setInterval").mockImplementation((callback, millis) =>
    setInterval(() => isTimerEnabled && callback(), millis)
  )
  return () => spy.mockRestore()
})

/** Disables the fallback timer (a `setInterval`), so that only file system events can fire a watch. */
const withoutTimer = <A, E, R>(effect: Effect.Effect<A, E, R>) =>
  Effect.acquireUseRelease(
    Effect.sync(() => isTimerEnabled = false),
    () => effect,
    () => Effect.sync(() => isTimerEnabled = true)
  )

/** Returns whether a process has open the file that is now at `filename`, and not only a deleted one. */
const hasOpen = (pid: number, filename: string) => {
  const file = fs.statSync(filename, { throwIfNoEntry: false })
  return file !== undefined && fs.readdirSync(`/proc/${pid}/fd`).some((fd) => {
    const open = fs.statSync(`/proc/${pid}/fd/${fd}`, { throwIfNoEntry: false })
    return open?.dev === file.dev && open.ino === file.ino
  })
}

const setups: Record<string, (filename: string) => void> = {
  "in the default setup": () => {},
  "when the version file cannot be created": (filename) => fs.mkdirSync(`${filename}-version`)
}

describe("SqliteBackend change detection between processes", () => {
  beforeEach(() => skipUnless("Linux"))

  for (const [name, prepare] of Object.entries(setups)) {
    it.live(`file system events alone report an external commit ${name}`, () =>
      Effect.gen(function*() {
        const filename = path.join(folder, `${name}.db`)
        prepare(filename)
        yield* withBackend(filename, (backend) =>
          Effect.gen(function*() {
            const child = yield* startWriter(filename)
            yield* withoutTimer(Effect.forEach(
              Array.from({ length: COMMITS }, (_, i) => i),
              (i) => awaitExternalWrite(backend, child, i),
              { discard: true }
            ))
          }).pipe(Effect.scoped))
      }))
  }

  it.live("file system events alone report an external commit after the version file was deleted", () =>
    Effect.gen(function*() {
      const filename = path.join(folder, "deleted.db")
      yield* withBackend(filename, (backend) =>
        Effect.gen(function*() {
          const child = yield* startWriter(filename)
          yield* awaitExternalWrite(backend, child, 0)
          fs.rmSync(`${filename}-version`)
          let next = 1
          const nextWrite = Effect.suspend(() => awaitExternalWrite(backend, child, next++))
          // Both processes have a watch, so both recreate or reopen the file, but they may need their timers to do so.
          yield* until(nextWrite, () => [process.pid, child.pid!].every((pid) => hasOpen(pid, `${filename}-version`)))
          assert.isTrue(fs.existsSync(`${filename}-version`))
          yield* withoutTimer(Effect.repeat(nextWrite, { times: 2 }))
        }).pipe(Effect.scoped))
    }))

  it.live("the fallback timer reports a commit whose process crashed before it updated the version file", () =>
    Effect.gen(function*() {
      const filename = path.join(folder, "silent.db")
      yield* withBackend(filename, (backend) =>
        Effect.gen(function*() {
          const child = yield* startWriter(filename)
          // The child keeps writing to the renamed file, which no process watches.
          fs.renameSync(`${filename}-version`, `${filename}-version.away`)
          fs.writeFileSync(`${filename}-version`, "")
          yield* awaitExternalWrite(backend, child, 0)
        }).pipe(Effect.scoped))
    }))
})
