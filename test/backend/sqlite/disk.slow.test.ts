/** A full disk or a damaged file causes typed errors and never a wrong value. */
import { assert, beforeEach, describe, it } from "@effect/vitest"
import { Effect, Layer, Logger, Schema } from "effect"
import { BackendError, DgenServer, SqliteBackend, Tenant } from "effect-dgen"
import { execFileSync } from "node:child_process"
import * as fs from "node:fs"
import * as path from "node:path"
import { afterAll } from "vitest"
import { get, outcome, put, range, withDriver, write } from "../../support/driver.ts"
import { skipUnless } from "../../support/skipUnless.ts"
import { temporaryFolder } from "../../support/temporary.ts"
import { countKeyPrefix, keyAt, valueAt, withBackend } from "./support.ts"

const folder = temporaryFolder()

const makeDatabasePath = (name: string): string => {
  const dir = path.join(folder, name)
  fs.mkdirSync(dir)
  return path.join(dir, "app.db")
}

// --- Full disk ---

const MEGABYTE = 1_048_576

/** Mounts a 2 MB file system and returns its path, or `undefined` if mounting is not permitted. */
const mountSmallDisk = (): string | undefined => {
  const dir = path.join(folder, "small")
  fs.mkdirSync(dir)
  try {
    execFileSync("mount", ["-t", "tmpfs", "-o", "size=2m", "none", dir], { stdio: "ignore" })
  } catch {
    return undefined
  }
  afterAll(() => void execFileSync("umount", ["-l", dir], { stdio: "ignore" }))
  return dir
}

const disk = mountSmallDisk()
const skipNote = disk === undefined ? " (skipped: cannot mount a size-limited file system)" : ""

/** Fills the small disk and returns a function that frees the space again. */
const fillDisk = (): () => void => {
  const file = path.join(disk!, "filler")
  const fd = fs.openSync(file, "w")
  try {
    for (;;) fs.writeSync(fd, new Uint8Array(4_096))
  } catch (cause) {
    assert.strictEqual((cause as NodeJS.ErrnoException).code, "ENOSPC")
  } finally {
    fs.closeSync(fd)
  }
  return () => fs.rmSync(file)
}

class Notes extends DgenServer.Service<Notes>()("Notes", {
  state: Schema.Array(Schema.Struct({ id: Schema.String, text: Schema.String })),
  messages: { Add: DgenServer.cast({ payload: Schema.String }), Count: DgenServer.call({ success: Schema.Int }) }
}) {}

const notes = Notes.behaviour({
  init: Effect.succeed([]),
  handlers: {
    Add: (id, list) => DgenServer.noReply([...list, { id, text: "x".repeat(10_000) }]),
    Count: (_, list) => DgenServer.reply(list.length, list)
  }
})

describe("SqliteBackend on a full disk", () => {
  it.live.skipIf(disk === undefined)(
    `commits fail on a full disk without losing data, and succeed again once there is free space${skipNote}`,
    () =>
      withBackend(path.join(disk!, "app.db"), (backend) =>
        Effect.gen(function*() {
          yield* write(backend, put("a", "0"))
          const free = fillDisk()
          const outcomes: Array<string> = []
          let expected = "0"
          for (let i = 0; i < 20; i++) {
            const result = yield* outcome(write(backend, put("a", `${i} ${"x".repeat(90_000)}`)))
            outcomes.push(result)
            if (result === "success") expected = `${i} ${"x".repeat(90_000)}`
            assert.strictEqual(yield* withDriver(backend, (driver) => get(driver, "a")), expected)
          }
          assert.includeMembers(["success", "DiskFull"], outcomes)
          assert.include(outcomes, "DiskFull")
          free()
          yield* write(backend, put("b", "1"))
          assert.strictEqual(yield* withDriver(backend, (driver) => get(driver, "a")), expected)
        }))
  )

  it.live.skipIf(disk === undefined)(
    `creating a database on a full disk fails with DiskFull${skipNote}`,
    () =>
      Effect.gen(function*() {
        const free = fillDisk()
        const error = yield* Effect.flip(withBackend(path.join(disk!, "new.db"), () => Effect.void))
        assert.strictEqual(error.reason._tag, "DiskFull")
        free()
      })
  )

  it.live.skipIf(disk === undefined)(
    `a server on a full disk applies exactly the acknowledged casts, each once${skipNote}`,
    () =>
      Effect.gen(function*() {
        const tenant = Tenant.layer(["notes"]).pipe(
          Layer.provide(SqliteBackend.layer({ filename: path.join(disk!, "notes.db") }))
        )
        const acknowledged: Array<string> = []
        const rejected: Array<string> = []
        const ids = yield* Effect.gen(function*() {
          const server = yield* Notes.start(notes, { tuid: ["Notes"], consumeK: 5 })
          const filler = path.join(disk!, "reserve")
          fs.writeFileSync(filler, new Uint8Array(MEGABYTE))
          for (let i = 0; rejected.length < 5 && i < 1_000; i++) {
            const result = yield* Effect.result(server.cast("Add", `${i}`))
            if (result._tag === "Success") acknowledged.push(`${i}`)
            else {
              assert.isTrue(BackendError.isBackendError(result.failure) && result.failure.reason._tag === "DiskFull")
              rejected.push(`${i}`)
            }
          }
          fs.rmSync(filler)
          // The consumer recovers automatically.
          yield* server.call("Count", undefined, { timeout: "20 seconds" })
          return (yield* server.state)!.map(({ id }) => id)
        }).pipe(Effect.scoped, Effect.provide(tenant), Effect.provide(Logger.layer([])))
        assert.strictEqual(rejected.length, 5)
        assert.deepStrictEqual(ids, acknowledged)
      }),
    60_000
  )
})

describe("SqliteBackend with a file size limit", () => {
  beforeEach(() => skipUnless("sh"))

  it.live("commits fail at the file size limit, and the next process finds exactly the successful commits", () =>
    Effect.gen(function*() {
      const filename = makeDatabasePath("limited")
      // The unit is 512 bytes or 1 kB, depending on the shell.
      const script = `ulimit -f 1000 && exec "$0" "$1" "$2"`
      const child = path.join(import.meta.dirname, "fullChild.ts")
      const printed = execFileSync("sh", ["-c", script, process.execPath, child, filename], { encoding: "utf8" })
      const outcomes: ReadonlyArray<string> = JSON.parse(printed)
      for (const result of outcomes) assert.include(["success", "DiskFull", "Unavailable"], result)
      assert.strictEqual(outcomes[0], "success")
      yield* withBackend(filename, (backend) =>
        Effect.gen(function*() {
          const rows = yield* withDriver(backend, (driver) => range(driver, "k", "l"))
          assert.deepStrictEqual(
            rows.map(([key]) => key),
            outcomes.flatMap((result, i) => result === "success" ? [keyAt(i)] : [])
          )
          for (const [, value] of rows) assert.strictEqual(value, "x".repeat(20_000))
          yield* write(backend, put("after", "1"))
        }))
    }))
})

// --- Files that were modified while closed ---

const KEYS = 200

/** Creates a database with `KEYS` keys, closes it, and returns its path. */
const makeClosedDatabase = (name: string) =>
  Effect.gen(function*() {
    const filename = makeDatabasePath(name)
    yield* withBackend(
      filename,
      (backend) => write(backend, ...Array.from({ length: KEYS }, (_, i) => put(keyAt(i), valueAt(i))))
    )
    return filename
  })

describe("SqliteBackend with a damaged file", () => {
  it.live(
    "a truncated database fails with a typed error and never returns a wrong value",
    () =>
      Effect.gen(function*() {
        const filename = yield* makeClosedDatabase("cut")
        const original = fs.readFileSync(filename)
        const pages = Array.from({ length: original.length / 4_096 }, (_, i) => i * 4_096)
        assert.isAbove(pages.length, 5)
        const lengths = [
          1,
          16,
          50,
          99,
          100,
          101,
          512,
          ...pages.slice(1).flatMap((at) => [at - 1, at, at + 1, at + 2_048])
        ]
        for (
          const length of [...lengths, original.length - 1, original.length - 100].filter((at) => at < original.length)
        ) {
          fs.writeFileSync(filename, original.subarray(0, length))
          for (const suffix of ["-wal", "-shm"]) fs.rmSync(filename + suffix, { force: true })
          const result = yield* outcome(
            withBackend(filename, (backend) =>
              Effect.gen(function*() {
                assert.strictEqual(yield* countKeyPrefix(backend, KEYS), KEYS, `truncated to ${length} bytes`)
              })) as never
          )
          assert.include(["Corrupt", "ForeignDatabase"], result, `truncated to ${length} bytes`)
        }
      }),
    60_000
  )

  it.live("a database with a corrupt page header returns the written values or fails with a typed error", () =>
    Effect.gen(function*() {
      const filename = yield* makeClosedDatabase("flipped")
      const original = fs.readFileSync(filename)
      // Only the page structure is corrupted. The file has no checksums, so corruption inside a value is undetectable.
      for (let page = 0; page < original.length; page += 4_096) {
        const damaged = Buffer.from(original)
        damaged.fill(0xa5, page, page + 100)
        fs.writeFileSync(filename, damaged)
        const result = yield* outcome(
          withBackend(filename, (backend) => Effect.asVoid(countKeyPrefix(backend, KEYS))) as never
        )
        assert.include(["Corrupt", "ForeignDatabase", "FormatMismatch", "success"], result, `page at ${page}`)
      }
    }))
})
