/** A WAL that grew while a snapshot blocked checkpoints shrinks again afterwards. */
import { assert, describe, it } from "@effect/vitest"
import { Effect } from "effect"
import type { Backend } from "effect-dgen"
import { fork } from "node:child_process"
import * as fs from "node:fs"
import * as path from "node:path"
import { DatabaseSync } from "node:sqlite"
import { bytes, put, write } from "../../support/driver.ts"
import { temporaryFolder } from "../../support/temporary.ts"
import { until, untilTrue } from "../../support/until.ts"
import { withBackend } from "./support.ts"

type Service = Backend.Backend["Service"]

const folder = temporaryFolder()

const MEGABYTE = 1_048_576

/** WAL size limits from docs/operations/sqlite.md, in bytes: without readers, and with overlapping readers. */
const IDLE_WAL_BYTES = 8 * MEGABYTE
const PINNED_WAL_BYTES = 64 * MEGABYTE

/** The limit with overlapping readers, plus room for the commits that precede the forced checkpoint. */
const MAX_WAL_BYTES = PINNED_WAL_BYTES + 3 * IDLE_WAL_BYTES

/** A forced checkpoint waits 500 ms for readers, and may have to outlast two successive snapshots. */
const SHORT_HOLD_MILLIS = 200

let round = 0

/** Commits about 8 MB, always to the same keys. */
const commitLarge = (backend: Service) => {
  round++
  return write(
    backend,
    ...Array.from({ length: 90 }, (_, i) => put(`large${i}`, String((round + i) % 10).repeat(90_000)))
  )
}

const walBytes = (filename: string) => fs.statSync(`${filename}-wal`).size

/** Opens a connection that holds a snapshot, as an external tool would. */
const openSnapshot = (filename: string) => {
  const db = new DatabaseSync(filename, { readOnly: true })
  db.exec("BEGIN")
  db.prepare("SELECT count(*) FROM kv").get()
  return db
}

/** Grows the WAL by committing while a snapshot is open, then releases the snapshot. */
const growWal = (filename: string, backend: Service) =>
  Effect.gen(function*() {
    yield* write(backend, put("a", "1"))
    const snapshot = openSnapshot(filename)
    for (let i = 0; i < 4; i++) yield* commitLarge(backend)
    assert.isAbove(walBytes(filename), 3 * IDLE_WAL_BYTES)
    snapshot.close()
  })

/** Commits while another process holds overlapping snapshots. Returns the WAL's peak size and the longest snapshot. */
const commitDuringSnapshots = (filename: string) =>
  withBackend(filename, (backend) =>
    Effect.gen(function*() {
      yield* write(backend, put("a", "1"))
      const reader = yield* Effect.acquireRelease(
        Effect.callback<ReturnType<typeof fork>>((resume) => {
          const child = fork(path.join(import.meta.dirname, "readersChild.ts"), [filename])
          child.once("message", () => resume(Effect.succeed(child)))
        }),
        (child) => Effect.sync(() => child.kill("SIGKILL"))
      )
      let peakBytes = 0
      for (let i = 0; i < 25 && peakBytes < MAX_WAL_BYTES; i++) {
        yield* commitLarge(backend)
        peakBytes = Math.max(peakBytes, walBytes(filename))
      }
      const longestHoldMillis = yield* Effect.callback<number>((resume) => {
        reader.once("message", (millis) => resume(Effect.succeed(Number(millis))))
        reader.send("report")
      })
      return { peakBytes, longestHoldMillis }
    }).pipe(Effect.scoped))

describe("SqliteBackend WAL size", () => {
  it.live("the next commits truncate an oversized WAL after a snapshot is released", () =>
    Effect.gen(function*() {
      const filename = path.join(folder, "commits.db")
      yield* withBackend(filename, (backend) =>
        Effect.gen(function*() {
          yield* growWal(filename, backend)
          yield* Effect.repeat(write(backend, put("a", "2")), { until: () => walBytes(filename) <= IDLE_WAL_BYTES })
        }))
    }))

  it.live("an oversized WAL is truncated after a snapshot is released, even without further commits", () =>
    Effect.gen(function*() {
      const filename = path.join(folder, "quiet.db")
      yield* withBackend(filename, (backend) =>
        Effect.gen(function*() {
          yield* growWal(filename, backend)
          yield* untilTrue(() => walBytes(filename) <= IDLE_WAL_BYTES)
        }))
    }))

  it.live("an oversized WAL is truncated when the database is opened after a crash", () =>
    Effect.gen(function*() {
      const filename = path.join(folder, "opened.db")
      yield* withBackend(filename, (backend) =>
        Effect.gen(function*() {
          yield* growWal(filename, backend)
          const copy = path.join(folder, "crashed.db")
          for (const suffix of ["", "-wal", "-version"]) fs.copyFileSync(filename + suffix, copy + suffix)
          yield* withBackend(copy, () => untilTrue(() => walBytes(copy) <= IDLE_WAL_BYTES))
        }))
    }))

  it.live("the WAL stays bounded while another process holds overlapping snapshots", () =>
    Effect.gen(function*() {
      // The bound holds only for short snapshots, so a run is repeated if it exceeded the bound while the reader stalled.
      const { peakBytes } = yield* until(
        Effect.suspend(() => commitDuringSnapshots(path.join(folder, `turns${round}.db`))),
        (run) => run.peakBytes < MAX_WAL_BYTES || run.longestHoldMillis < SHORT_HOLD_MILLIS
      )
      assert.isBelow(peakBytes, MAX_WAL_BYTES)
    }))
})

/** Runs the maintenance statements from docs/operations/sqlite.md on a separate connection. */
const vacuum = (filename: string, sql: string) => {
  const db = new DatabaseSync(filename, { timeout: 1_000 })
  db.exec(sql)
  db.close()
}

const clearAll = (backend: Service) => write(backend, { op: "clearRange", begin: bytes("large"), end: bytes("largf") })

describe("SqliteBackend file size after a large deletion", () => {
  const STEP = "PRAGMA incremental_vacuum(2000); PRAGMA wal_checkpoint(PASSIVE)"

  it.live("incremental vacuum shrinks the file while a process has it open", () =>
    Effect.gen(function*() {
      const filename = path.join(folder, "vacuum.db")
      yield* withBackend(filename, (backend) =>
        Effect.gen(function*() {
          yield* commitLarge(backend)
          yield* clearAll(backend)
          vacuum(filename, "PRAGMA wal_checkpoint(PASSIVE)")
          assert.isAbove(fs.statSync(filename).size, 7 * MEGABYTE)
          for (let i = 0; i < 3; i++) {
            vacuum(filename, STEP)
            yield* write(backend, put("a", String(i)))
          }
          assert.isBelow(fs.statSync(filename).size, MEGABYTE)
        }))
    }))
})
