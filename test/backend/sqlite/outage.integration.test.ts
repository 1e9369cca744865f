import { it } from "@effect/vitest"
import { Effect } from "effect"
import * as path from "node:path"
import { DatabaseSync } from "node:sqlite"
import { assertEndsDuringOutage } from "../../support/outageProcess.ts"
import { temporaryFolder } from "../../support/temporary.ts"

const filename = path.join(temporaryFolder(), "outage.db")

const holdWriteLock = Effect.tap(
  Effect.acquireRelease(
    Effect.sync(() => new DatabaseSync(filename, { timeout: 30_000 })),
    (database) => Effect.sync(() => database.close())
  ),
  (database) => Effect.sync(() => database.exec("BEGIN IMMEDIATE"))
)

it.live("operations time out, scopes close and the process exits while another process holds SQLite's write lock", () =>
  assertEndsDuringOutage(filename, "outage", holdWriteLock))
