/** A database whose contents are replaced through SQLite's backup API, which `.restore` uses, while it is open. */
import { assert, describe, it } from "@effect/vitest"
import { Context, Effect, Layer } from "effect"
import { Backend, SqliteBackend } from "effect-dgen"
import * as path from "node:path"
import { backup, DatabaseSync } from "node:sqlite"
import { between, outcome, put, write } from "../../support/driver.ts"
import { temporaryFolder } from "../../support/temporary.ts"
import { armWatch, assertContinuesAfterRestore, read, retrying } from "../../support/timeline.ts"
import { untilTrue } from "../../support/until.ts"
import { openConnection, readFromFile, withBackend } from "./support.ts"

const folder = temporaryFolder()
let files = 0
const freshFile = () => path.join(folder, `${++files}.db`)

const open = (filename: string) =>
  Effect.map(Layer.build(SqliteBackend.layer({ filename })), Context.get(Backend.Backend))

const withDatabase = <A>(filename: string, use: (db: DatabaseSync) => A | Promise<A>) =>
  Effect.acquireUseRelease(
    Effect.sync(() => new DatabaseSync(filename, { timeout: 10_000 })),
    (db) => Effect.promise(async () => use(db)),
    (db) => Effect.sync(() => db.close())
  )

const copy = (from: string, to: string) => withDatabase(from, (db) => backup(db, to))
const execute = (filename: string, sql: string) => withDatabase(filename, (db) => db.exec(sql))
const checkpoint = (filename: string) => execute(filename, "PRAGMA wal_checkpoint(TRUNCATE)")

/** Takes a backup and returns the effect that restores it. */
const backUp = (filename: string) =>
  Effect.suspend(() => {
    const saved = freshFile()
    return Effect.as(copy(filename, saved), copy(saved, filename))
  })

describe("SqliteBackend with a database that is restored while it is open", () => {
  it.live("a SQLite backend continues after a restore in place, and uses no version again", () =>
    Effect.gen(function*() {
      const filename = freshFile()
      const backend = yield* open(filename)
      yield* assertContinuesAfterRestore(backend, backUp(filename))
      yield* assertContinuesAfterRestore(backend, backUp(filename))
    }))

  it.live("a restore in place that is checkpointed is not mistaken for an overwritten file", () =>
    Effect.gen(function*() {
      const filename = freshFile()
      const backend = yield* open(filename)
      const restore = yield* backUp(filename)
      yield* Effect.all([write(backend, put("key", "lost")), checkpoint(filename), write(backend, put("key", "too"))])
      yield* Effect.all([restore, checkpoint(filename)])
      assert.strictEqual(yield* outcome(write(backend, put("key", "refused"))), "Conflict")
      yield* write(backend, put("key", "later"))
      assert.strictEqual(readFromFile(filename, "key"), "later")
    }))

  it.live("a SQLite backend that falls behind the change log does not take a large clear for a restore", () =>
    Effect.gen(function*() {
      const filename = freshFile()
      const idle = yield* open(filename)
      const busy = yield* openConnection(filename)
      const rows = Array.from({ length: 600 }, (_, index) => put(`row${index}`.padEnd(450), ""))
      yield* write(busy, ...rows)
      yield* write(busy, { op: "clearRange", ...between("r", "s") })
      // The log keeps 512 KiB, and these keys take 720 kB.
      yield* Effect.replicateEffect(write(busy, ...rows.slice(0, 200), put("key", "new")), 8)
      assert.strictEqual(yield* retrying(read(idle, "key")), "new")
      assert.strictEqual(idle.timeline.epoch, 0)
    }))

  /** Restores a copy that has `commits` writes of `key` in place of the backend's only commit, which wrote "key". */
  const restoreOtherHistory = Effect.fnUntraced(function*(key: string, commits: number) {
    const [filename, saved] = [freshFile(), freshFile()]
    const backend = yield* open(filename)
    yield* copy(filename, saved)
    const lost = yield* write(backend, put("key", "lost"))
    const versions = yield* withBackend(saved, (other) => Effect.replicateEffect(write(other, put(key, "")), commits))
    assert.deepStrictEqual(versions[0], lost)
    yield* copy(saved, filename)
    return backend
  })

  for (const [progress, commits] of [["reached", 1], ["passed", 3]] as const) {
    for (const [size, key] of [["smaller", "k"], ["larger", "another key"]] as const) {
      it.live(`a SQLite backend notices a restore after which ${size} commits have ${progress} its version`, () =>
        Effect.gen(function*() {
          const backend = yield* restoreOtherHistory(key, commits)
          assert.isUndefined(yield* retrying(read(backend, "key")))
          assert.strictEqual(backend.timeline.epoch, 1)
        }))
    }

    it.live(`a SQLite backend reads no lost value after commits of the same size have ${progress} its version`, () =>
      Effect.gen(function*() {
        const backend = yield* restoreOtherHistory("new", commits)
        assert.isUndefined(yield* retrying(read(backend, "key")))
      }))
  }

  it.live("an idle SQLite backend notices a restore in place", () =>
    Effect.gen(function*() {
      const filename = freshFile()
      const backend = yield* open(filename)
      const restore = yield* backUp(filename)
      yield* write(backend, put("key", "lost"))
      const hasFired = yield* armWatch(backend, "never written")
      yield* restore
      yield* untilTrue(hasFired)
      assert.strictEqual(backend.timeline.epoch, 1)
    }))

  for (
    const [description, sql, tag] of [
      ["another store at the same version", "", "ForeignDatabase"],
      ["a store of another format", "PRAGMA user_version = 1", "FormatMismatch"],
      ["another application's database", "PRAGMA application_id = 1", "ForeignDatabase"]
    ] as const
  ) {
    it.live(`a SQLite backend neither reads nor writes ${description} that is restored over its own`, () =>
      Effect.gen(function*() {
        const [filename, other] = [freshFile(), freshFile()]
        yield* withBackend(other, (backend) => write(backend, put("key", "theirs")))
        yield* execute(other, sql)
        const backend = yield* open(filename)
        yield* write(backend, put("key", "ours"))
        const restore = yield* backUp(filename)
        yield* copy(other, filename)
        assert.strictEqual(yield* outcome(write(backend, put("key", "overwritten"))), tag)
        assert.strictEqual(yield* outcome(read(backend, "key")), tag)
        assert.strictEqual(readFromFile(filename, "key"), "theirs")
        yield* restore
        assert.strictEqual(yield* read(backend, "key"), "ours")
      }))
  }
})
