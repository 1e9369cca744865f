/** The modes of a new database, and opening one that another process is still creating, or was creating when it crashed. */
import { assert, describe, it } from "@effect/vitest"
import { Effect } from "effect"
import * as fs from "node:fs"
import * as path from "node:path"
import { DatabaseSync } from "node:sqlite"
import { get, put, withDriver, write } from "../../support/driver.ts"
import { temporaryFolder } from "../../support/temporary.ts"
import { withBackend } from "./support.ts"

/** Runs `use` and copies the database directory after each SQL statement. Returns the paths of the copied databases. */
const copyAfterEachStatement = async (
  filename: string,
  use: () => Promise<unknown>
): Promise<ReadonlyArray<string>> => {
  const copies: Array<string> = []
  const { exec } = DatabaseSync.prototype
  DatabaseSync.prototype.exec = function(sql) {
    exec.call(this, sql)
    const folder = temporaryFolder()
    for (const name of fs.readdirSync(path.dirname(filename))) {
      // Shared memory does not survive a crash.
      if (!name.endsWith("-shm")) fs.copyFileSync(path.join(path.dirname(filename), name), path.join(folder, name))
    }
    copies.push(path.join(folder, path.basename(filename)))
  }
  try {
    await use()
  } finally {
    DatabaseSync.prototype.exec = exec
  }
  return copies
}

describe("SqliteBackend database creation", () => {
  it("a database opens and accepts commits after a crash at any statement of its creation", async () => {
    const filename = path.join(temporaryFolder(), "made.db")
    const open = (name: string) =>
      Effect.runPromise(withBackend(name, (backend) =>
        Effect.andThen(
          write(backend, put("a", "1")),
          withDriver(backend, (driver) => get(driver, "a"))
        )))
    const copies = await copyAfterEachStatement(filename, () => open(filename))
    assert.isAtLeast(copies.length, 5)
    for (const copy of copies) assert.strictEqual(await open(copy), "1")
  })
})

describe.skipIf(process.platform === "win32")("SqliteBackend file modes", () => {
  /** Opens a database, and returns the mode of each file in `folder` after a commit. */
  const modesInUse = (filename: string, folder = path.dirname(filename)) =>
    withBackend(
      filename,
      (backend) =>
        Effect.map(
          write(backend, put("a", "1")),
          () => fs.readdirSync(folder).sort().map((name) => [name, fs.statSync(path.join(folder, name)).mode & 0o777])
        )
    )

  const allWith = (mode: number) => ["app.db", "app.db-shm", "app.db-version", "app.db-wal"].map((name) => [name, mode])

  it.live("only its owner can read a new database and its side files, also behind a symbolic link", () =>
    Effect.gen(function*() {
      assert.deepStrictEqual(yield* modesInUse(path.join(temporaryFolder(), "app.db")), allWith(0o600))
      const [link, folder] = [path.join(temporaryFolder(), "link.db"), temporaryFolder()]
      fs.symlinkSync(path.join(folder, "app.db"), link)
      assert.deepStrictEqual(yield* modesInUse(link, folder), allWith(0o600))
    }))

  it.live("an existing file keeps its mode, whether it is empty or a database, and its side files get that mode", () =>
    Effect.gen(function*() {
      const filename = path.join(temporaryFolder(), "app.db")
      fs.writeFileSync(filename, "")
      fs.chmodSync(filename, 0o660)
      assert.deepStrictEqual(yield* modesInUse(filename), allWith(0o660))
      assert.deepStrictEqual(yield* modesInUse(filename), allWith(0o660))
    }))
})
