import { assert, it } from "@effect/vitest"
import { Effect, Layer, Logger } from "effect"
import { SqliteBackend } from "effect-dgen"
import * as path from "node:path"
import { DatabaseSync } from "node:sqlite"
import { onTestFinished, vi } from "vitest"
import { temporaryFolder } from "../../support/temporary.ts"

/** Returns what a store logs while it opens, if SQLite reports the version. */
const logsOn = Effect.fnUntraced(function*(version: string) {
  const { prepare } = DatabaseSync.prototype
  const spy = vi.spyOn(DatabaseSync.prototype, "prepare").mockImplementation(function(this: DatabaseSync, sql) {
    return prepare.call(this, sql.replace("sqlite_version()", `'${version}'`))
  })
  onTestFinished(() => spy.mockRestore())
  const logs: Array<string> = []
  yield* Layer.build(SqliteBackend.layer({ filename: path.join(temporaryFolder(), "app.db") })).pipe(
    Effect.provide(Logger.layer([Logger.make(({ message }) => logs.push(String(message)))]))
  )
  return logs
})

it.live.each(["3.50.4", "3.51.2"])(
  "a store that opens on SQLite %s logs which Node.js to install",
  (version) =>
    Effect.map(logsOn(version), (logs) => {
      assert.lengthOf(logs, 1)
      assert.match(logs[0]!, new RegExp(`SQLite ${version}, which can lose .* Node.js 26`))
    })
)

it.live.each(["3.51.3", "3.51.10", "3.100.0"])(
  "a store that opens on SQLite %s logs nothing",
  (version) => Effect.map(logsOn(version), (logs) => assert.isEmpty(logs))
)
