/** A process that waits for SQLite's write lock is woken when the lock is released, and does not starve. */
import { assert, beforeEach, describe, it } from "@effect/vitest"
import { Effect, Fiber } from "effect"
import * as path from "node:path"
import { vi } from "vitest"
import { SqliteFile } from "../../../src/internal/backend/sqlite/database.ts"
import { LockQueue, REQUEST_AFTER_MILLIS, REQUEST_MILLIS } from "../../../src/internal/backend/sqlite/lockQueue.ts"
import { NO_LOCK_REQUEST } from "../../../src/internal/backend/sqlite/versionFile.ts"
import { put, write } from "../../support/driver.ts"
import { freezeTime } from "../../support/frozenTime.ts"
import { skipUnless } from "../../support/skipUnless.ts"
import { temporaryFolder } from "../../support/temporary.ts"
import { readFromFile, withBackend } from "./support.ts"

const folder = temporaryFolder()

const withoutTimers = Effect.acquireRelease(
  Effect.sync(() => vi.useFakeTimers({ toFake: ["setTimeout", "setInterval"] })),
  () => Effect.sync(() => vi.useRealTimers())
)

const nextLoopIterations = Effect.repeat(
  Effect.callback<void>((resume) => void setImmediate(() => resume(Effect.void))),
  { times: 5 }
)

/** Opens a backend, and a second connection with a lock queue that acts as another process. */
const lockTest = (
  title: string,
  test: (fixture: {
    readonly other: SqliteFile
    readonly otherQueue: LockQueue
    readonly advance: (millis: number) => void
    readonly startWrite: Effect.Effect<Fiber.Fiber<unknown, unknown>>
    readonly isWritten: () => boolean
  }) => Effect.gen.Return<void, unknown>
) =>
  it.live(title, () => {
    const filename = path.join(folder, `${title}.db`)
    return withBackend(filename, (backend) =>
      Effect.scoped(Effect.gen(function*() {
        const other = yield* Effect.acquireRelease(
          Effect.sync(() => SqliteFile.open(filename)),
          (file) => Effect.sync(() => file.close())
        )
        yield* withoutTimers
        yield* test({
          other,
          otherQueue: new LockQueue(other.versionFile, () => {}),
          advance: yield* freezeTime,
          startWrite: Effect.tap(Effect.forkChild(write(backend, put("a", "1"))), () => nextLoopIterations),
          isWritten: () => readFromFile(filename, "a") === "1"
        })
      })))
  })

describe("SQLite's write lock", () => {
  beforeEach(() => skipUnless("Linux"))

  lockTest("a commit takes a released write lock without waiting for a timer", function*({ other, startWrite }) {
    other.execute("BEGIN IMMEDIATE")
    const writer = yield* startWrite
    other.execute("COMMIT")
    other.versionFile.touch()
    yield* Fiber.join(writer)
  })

  lockTest("a process that has waited long for the write lock requests it", function*(fixture) {
    const { advance, other, otherQueue, startWrite } = fixture
    other.execute("BEGIN IMMEDIATE")
    const writer = yield* startWrite
    assert.isTrue(otherQueue.mayAcquire())
    advance(REQUEST_AFTER_MILLIS + 1)
    vi.runOnlyPendingTimers()
    other.execute("COMMIT")
    assert.isFalse(otherQueue.mayAcquire())
    vi.runOnlyPendingTimers()
    yield* Fiber.join(writer)
    assert.isTrue(otherQueue.mayAcquire())
  })

  lockTest("a commit respects the request of a dead process for a limited time", function*(fixture) {
    const { advance, isWritten, other, startWrite } = fixture
    other.versionFile.writeLockRequest(7)
    const writer = yield* startWrite
    assert.isFalse(isWritten())
    advance(REQUEST_MILLIS + 1)
    vi.runOnlyPendingTimers()
    yield* Fiber.join(writer)
    assert.strictEqual(other.versionFile.readLockRequest(), NO_LOCK_REQUEST)
  })
})
