/** On platforms where the backend cannot sync the WAL itself, SQLite syncs each commit. */
import { assert, describe, it } from "@effect/vitest"
import { Effect } from "effect"
import * as path from "node:path"
import { vi } from "vitest"
import { SqliteFile } from "../../../src/internal/backend/sqlite/database.ts"
import { put, write } from "../../support/driver.ts"
import { pretendPlatform } from "../../support/platform.ts"
import { temporaryFolder } from "../../support/temporary.ts"
import { withBackend } from "./support.ts"

const folder = temporaryFolder()

pretendPlatform("darwin")

describe("SqliteBackend on platforms where SQLite syncs commits", () => {
  it.live("the backend does not sync the WAL itself on macOS", () => {
    const spies = [vi.spyOn(SqliteFile.prototype, "sync"), vi.spyOn(SqliteFile.prototype, "syncBlocking")]
    return Effect.map(
      withBackend(path.join(folder, "own.db"), (backend) => write(backend, put("a", "1"))),
      () => {
        for (const spy of spies) assert.strictEqual(spy.mock.calls.length, 0)
        vi.restoreAllMocks()
      }
    )
  })
})
