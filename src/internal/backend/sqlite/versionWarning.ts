/**
 * Warns of a SQLite with the WAL-reset bug. In such a version, a checkpoint that races with another connection's commit
 * can skip that commit, although it was acknowledged. Even one process has several connections, so it is affected too.
 */
import * as Effect from "effect/Effect"
import { DatabaseSync } from "node:sqlite"

const FIRST_SAFE_VERSION = "3.51.3"

const readSqliteVersion = (): string => {
  const db = new DatabaseSync(":memory:")
  try {
    return String(db.prepare("SELECT sqlite_version() AS version").get()!["version"])
  } finally {
    db.close()
  }
}

export const warnOfOldSqlite: Effect.Effect<void> = Effect.suspend(() => {
  const version = readSqliteVersion()
  if (version.localeCompare(FIRST_SAFE_VERSION, "en", { numeric: true }) >= 0) return Effect.void
  return Effect.logWarning(
    `This runtime includes SQLite ${version}, which can lose acknowledged commits (the WAL-reset bug). Upgrade every ` +
      `process that opens this store to a runtime with SQLite ${FIRST_SAFE_VERSION} or later, such as Node.js 26`
  )
})
