/** Where a log may not be synced beside SQLite, it syncs each commit itself: all else is the same. */
import { assert, describe, it } from "@effect/vitest"
import { Effect } from "effect"
import * as path from "node:path"
import { vi } from "vitest"
import { SqliteFile } from "../../src/internal/backend/sqlite/database.ts"
import { put, write } from "../support/driver.ts"
import { pretendPlatform } from "../support/platform.ts"
import { temporaryFolder } from "../support/temporary.ts"
import { withBackend } from "./support.ts"

const folder = temporaryFolder()

pretendPlatform("darwin")

describe("SqliteBackend where SQLite syncs", () => {
  it.live("needs no sync of its own", () => {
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
