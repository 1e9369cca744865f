/** A commit is acknowledged only after the WAL is synced. The sync runs on another thread. */
import { assert, beforeEach, describe, it } from "@effect/vitest"
import { Context, Effect, Exit, Fiber, Layer, Scope } from "effect"
import { Backend, SqliteBackend } from "effect-dgen"
import nodeFs, * as fs from "node:fs"
import { syncBuiltinESMExports } from "node:module"
import * as path from "node:path"
import { DatabaseSync } from "node:sqlite"
import { crc32 } from "node:zlib"
import { vi } from "vitest"
import { make } from "../../../src/internal/backend/memory/memory.ts"
import { Checkpointer } from "../../../src/internal/backend/sqlite/checkpointer.ts"
import { CheckpointPolicy } from "../../../src/internal/backend/sqlite/checkpointPolicy.ts"
import { SqliteFile } from "../../../src/internal/backend/sqlite/database.ts"
import { SqliteStore } from "../../../src/internal/backend/sqlite/store.ts"
import { commit, get, outcome, put, withDriver, write } from "../../support/driver.ts"
import { skipUnless } from "../../support/skipUnless.ts"
import { temporaryFolder } from "../../support/temporary.ts"
import { until, untilTrue } from "../../support/until.ts"
import { commitUnsynced, readFromFile, withBackend, writeKeys } from "./support.ts"

type Service = Backend.Backend["Service"]

const folder = temporaryFolder()
const databasePath = (name: string) => path.join(folder, `${name}.db`)

type Done = (failure: Error | null) => void

/** Runs `use` while every WAL sync is held until the test releases it. */
const withHeldSyncs = <A, E>(use: (syncs: HeldSyncs) => Effect.Effect<A, E>): Effect.Effect<A, E> =>
  Effect.acquireUseRelease(
    Effect.sync(() => {
      const { fdatasync } = nodeFs
      const syncs = new HeldSyncs((fd, done) => fdatasync(fd, done))
      const intercept = (fd: number, done: Done) => syncs.add(fd, done)
      vi.spyOn(nodeFs, "fdatasync").mockImplementation(intercept as typeof fdatasync)
      syncBuiltinESMExports()
      return syncs
    }),
    use,
    (syncs) =>
      Effect.sync(() => {
        vi.restoreAllMocks()
        syncBuiltinESMExports()
        syncs.resumeAll()
      })
  )

class HeldSyncs {
  started = 0
  readonly #sync: (fd: number, done: Done) => void
  readonly #held: Array<() => void> = []
  #onStarted: () => void = () => {}
  #isHeld = true

  constructor(sync: (fd: number, done: Done) => void) {
    this.#sync = sync
  }

  add(fd: number, done: Done): void {
    this.started++
    const start = () => this.#sync(fd, done)
    if (this.#isHeld) this.#held.push(start)
    else start()
    this.#onStarted()
  }

  /** Waits until a total of `count` syncs have started. */
  awaitStarted(count: number): Effect.Effect<void> {
    return Effect.callback((resume) => {
      this.#onStarted = () => {
        if (this.started >= count) resume(Effect.void)
      }
      this.#onStarted()
    })
  }

  /** Releases the oldest held sync. */
  readonly releaseNext = Effect.sync(() => this.#held.shift()!())

  /** Releases all held syncs and stops holding new ones. */
  resumeAll(): void {
    this.#isHeld = false
    for (const start of this.#held.splice(0)) start()
  }
}

const read = (backend: Service, key: string) =>
  withDriver(backend, (driver) => Effect.tap(get(driver, key), () => commit(driver, [])))

describe("SqliteBackend WAL syncs", () => {
  beforeEach(() => skipUnless("Linux"))

  it.live("a commit waits for the sync that covers it, while later commits are written", () =>
    Effect.gen(function*() {
      const filename = databasePath("covered")
      yield* withBackend(filename, (backend) =>
        Effect.gen(function*() {
          yield* write(backend, put("before", "1"))
          yield* withHeldSyncs((syncs) =>
            Effect.gen(function*() {
              const first = yield* Effect.forkChild(write(backend, put("a", "1")), { startImmediately: true })
              yield* syncs.awaitStarted(1)
              const second = yield* Effect.forkChild(write(backend, put("b", "1")), { startImmediately: true })
              yield* untilTrue(() => readFromFile(filename, "b") === "1")
              assert.strictEqual(readFromFile(filename, "a"), "1")
              assert.strictEqual(yield* withDriver(backend, (driver) => get(driver, "b")), "1")
              assert.deepStrictEqual(
                [first.pollUnsafe(), second.pollUnsafe(), syncs.started],
                [undefined, undefined, 1]
              )
              yield* syncs.releaseNext
              yield* Fiber.join(first)
              yield* syncs.awaitStarted(2)
              assert.strictEqual(second.pollUnsafe(), undefined)
              yield* syncs.releaseNext
              yield* Fiber.join(second)
            })
          )
        }))
    }))

  it.live("a reader waits for a sync only if it read data that the sync covers", () =>
    withBackend(databasePath("readers"), (backend) =>
      Effect.gen(function*() {
        yield* write(backend, put("a", "1"))
        yield* withHeldSyncs((syncs) =>
          Effect.gen(function*() {
            const early = yield* backend.begin
            assert.strictEqual(yield* get(early, "a"), "1")
            const writer = yield* Effect.forkChild(write(backend, put("a", "2")), { startImmediately: true })
            yield* syncs.awaitStarted(1)
            const reader = yield* Effect.forkChild(read(backend, "a"), { startImmediately: true })
            yield* commit(early, [])
            early.close()
            assert.strictEqual(reader.pollUnsafe(), undefined)
            yield* syncs.releaseNext
            assert.strictEqual(yield* Fiber.join(reader), "2")
            yield* Fiber.join(writer)
            assert.strictEqual(syncs.started, 1)
          })
        )
      })))

  it.live("a reader of an external commit waits for a sync, unless the version file records the commit as durable", () =>
    Effect.gen(function*() {
      const filename = databasePath("foreign")
      yield* withBackend(filename, (backend) =>
        Effect.gen(function*() {
          yield* write(backend, put("a", "1"))
          yield* withHeldSyncs((syncs) =>
            Effect.gen(function*() {
              commitUnsynced(filename, "a", "2")
              const reader = yield* Effect.forkChild(read(backend, "a"), { startImmediately: true })
              yield* syncs.awaitStarted(1)
              assert.strictEqual(reader.pollUnsafe(), undefined)
              yield* syncs.releaseNext
              assert.strictEqual(yield* Fiber.join(reader), "2")
              assert.strictEqual(yield* read(backend, "a"), "2")
              assert.strictEqual(syncs.started, 1)
            })
          )
          yield* withHeldSyncs((syncs) =>
            Effect.gen(function*() {
              const version = commitUnsynced(filename, "a", "3")
              recordDurableVersion(filename, version)
              assert.strictEqual(yield* read(backend, "a"), "3")
              assert.strictEqual(syncs.started, 0)
            })
          )
        }))
    }))

  it.live("closing the layer waits for a running sync", () =>
    Effect.gen(function*() {
      const scope = yield* Scope.fork(yield* Effect.scope)
      const layer = SqliteBackend.layer({ filename: databasePath("closing") })
      const backend = Context.get(yield* Scope.provide(Layer.build(layer), scope), Backend.Backend)
      yield* write(backend, put("before", "1"))
      yield* withHeldSyncs((syncs) =>
        Effect.gen(function*() {
          const writer = yield* Effect.forkChild(write(backend, put("a", "1")), { startImmediately: true })
          yield* syncs.awaitStarted(1)
          const closing = yield* Effect.forkChild(Scope.close(scope, Exit.void), { startImmediately: true })
          assert.deepStrictEqual([writer.pollUnsafe(), closing.pollUnsafe()], [undefined, undefined])
          yield* syncs.releaseNext
          yield* Fiber.join(writer)
          yield* Fiber.join(closing)
        })
      )
    }))

  for (const state of ["pending", "unsynced"]) {
    it.live(`a store does not close with a commit that is ${state} when its checkpointer has stopped`, () =>
      Effect.gen(function*() {
        const sqlite = new SqliteStore(SqliteFile.open(databasePath(state)))
        yield* Effect.addFinalizer(() => Effect.sync(() => sqlite.close()))
        const backend = yield* make(sqlite.store)
        let isDrained = false
        yield* withHeldSyncs(Effect.fnUntraced(function*(syncs) {
          const stop = vi.spyOn(CheckpointPolicy.prototype, "stopThread").mockImplementationOnce(() => {})
          sqlite.onDrained(() => isDrained = true)
          const writer = yield* Effect.forkChild(write(backend, put("a", "1")), { startImmediately: true })
          if (state === "unsynced") yield* syncs.awaitStarted(1)
          const [onStopped] = stop.mock.calls[0]!
          onStopped()
          assert.isFalse(isDrained)
          syncs.resumeAll()
          yield* Effect.andThen(Fiber.join(writer), untilTrue(() => isDrained))
        }))
      }))
  }

  it.live("the first commit has an unknown result if the WAL's directory cannot be synced", () =>
    withBackend(databasePath("directory"), (backend) =>
      withHeldSyncs(Effect.fnUntraced(function*(syncs) {
        const fail = (_: number, done: Done) => done(Object.assign(new Error("i/o error"), { code: "EIO" }))
        vi.spyOn(nodeFs, "fsync").mockImplementation(fail as typeof nodeFs.fsync)
        syncBuiltinESMExports()
        syncs.resumeAll()
        assert.strictEqual(yield* outcome(write(backend, put("a", "1"))), "CommitUnknown")
      }))))

  for (const [checkpoint, expected] of [["succeeds", "success"], ["is blocked", "Corrupt"], ["fails", "Corrupt"]]) {
    it.live(`a commit whose WAL is deleted during the sync ends with ${expected} if its checkpoint ${checkpoint}`, () => {
      const filename = databasePath(`checkpoint ${checkpoint}`)
      return withBackend(filename, (backend) =>
        withHeldSyncs(Effect.fnUntraced(function*(syncs) {
          const reader = new DatabaseSync(filename, { readOnly: true })
          yield* Effect.addFinalizer(() => Effect.sync(() => reader.close()))
          if (checkpoint === "is blocked") reader.exec("BEGIN; SELECT * FROM kv")
          const writer = yield* Effect.forkChild(outcome(write(backend, put("a", "1"))))
          yield* syncs.awaitStarted(1)
          fs.rmSync(`${filename}-wal`)
          if (checkpoint === "fails") {
            vi.spyOn(DatabaseSync.prototype, "prepare").mockImplementation(() => assert.fail())
          }
          syncs.resumeAll()
          assert.strictEqual(yield* Fiber.join(writer), expected)
        }, Effect.scoped)))
    })
  }

  it.live("a failed sync fails its commits with CommitUnknown, and all later operations until the file is reopened", () =>
    Effect.gen(function*() {
      const filename = databasePath("failed")
      yield* withBackend(filename, (backend) =>
        Effect.gen(function*() {
          yield* write(backend, put("a", "1"))
          const spy = vi.spyOn(nodeFs, "fdatasync").mockImplementation(
            ((_: number, done: Done) =>
              setImmediate(() => done(Object.assign(new Error("EIO: i/o error, fdatasync"), { code: "EIO" })))) as never
          )
          syncBuiltinESMExports()
          const outcomes = yield* Effect.all([outcome(write(backend, put("a", "2"))), outcome(read(backend, "a"))], {
            concurrency: 2
          })
          spy.mockRestore()
          syncBuiltinESMExports()
          assert.deepStrictEqual(outcomes, ["CommitUnknown", "Corrupt"])
          const error = yield* Effect.flip(write(backend, put("a", "3")))
          assert.strictEqual(error.reason._tag, "Corrupt")
          assert.match(error.message, /sync failed .*EIO.*may not be on disk.*restart the process/)
          assert.strictEqual(yield* outcome(read(backend, "a")), "Corrupt")
        }))
      yield* withBackend(filename, (backend) =>
        Effect.gen(function*() {
          assert.strictEqual(yield* read(backend, "a"), "2")
          yield* write(backend, put("a", "4"))
        }))
    }))
})

/** Updates the version file, as a process does once its commit is durable. */
const recordDurableVersion = (filename: string, version: number): void => {
  const record = fs.readFileSync(`${filename}-version`)
  record.writeBigUInt64LE(BigInt(version), 8)
  record.writeUInt32LE(crc32(record.subarray(0, 16)), 16)
  const fd = fs.openSync(`${filename}-version`, "r+")
  fs.writeSync(fd, record, 0, record.length, 0)
  fs.closeSync(fd)
}

describe("SqliteBackend without a checkpointer thread", () => {
  it.live(
    "commits checkpoint the WAL and keep it small when the checkpointer thread is unavailable",
    () =>
      Effect.gen(function*() {
        const filename = databasePath("no checkpointer")
        const spy = vi.spyOn(Checkpointer.prototype, "run").mockImplementation((_, onDone) => onDone(undefined))
        yield* withBackend(filename, (backend) =>
          Effect.gen(function*() {
            for (let i = 0; i < 200; i++) yield* write(backend, put("large", String(i % 10).repeat(90_000)))
            assert.isAtMost(fs.statSync(`${filename}-wal`).size, 8_388_608)
            assert.strictEqual(yield* read(backend, "large"), "9".repeat(90_000))
          }))
        spy.mockRestore()
      }),
    { tags: ["slow"] }
  )
})

describe("a WAL that is truncated during a sync", () => {
  beforeEach(() => skipUnless("Linux"))

  const truncateDuringSync = (
    name: string,
    commitsBefore: number,
    afterTruncate: (backend: Service) => Effect.Effect<unknown>
  ) =>
    withBackend(
      databasePath(name),
      (backend) =>
        Effect.andThen(
          writeKeys(backend, 0, commitsBefore),
          withHeldSyncs((syncs) =>
            Effect.gen(function*() {
              const writer = yield* Effect.forkChild(outcome(write(backend, put("cut", "1"))))
              yield* syncs.awaitStarted(1)
              fs.truncateSync(`${databasePath(name)}-wal`, 0)
              yield* afterTruncate(backend)
              syncs.resumeAll()
              assert.strictEqual(yield* Fiber.join(writer), "Corrupt")
            })
          )
        )
    )

  it.live("a commit fails when the WAL is truncated to its previous size during the sync", () =>
    truncateDuringSync("truncated to previous size", 0, () => Effect.void))

  it.live(
    "a commit fails when the WAL is truncated during the sync and a reader detects it first",
    () =>
      truncateDuringSync(
        "truncated and detected",
        3,
        (backend) => until(outcome(withDriver(backend, (driver) => get(driver, "cut"))), (read) => read === "Corrupt")
      ),
    { tags: ["slow"] }
  )
})
