/**
 * Reclaims disk space while the application keeps running. A SQLite file is vacuumed incrementally, so that its write
 * lock is held for only milliseconds at a time. PostgreSQL tables are vacuumed with `VACUUM`. FoundationDB reclaims
 * space automatically.
 */
import * as Effect from "effect/Effect"
import * as Stream from "effect/Stream"
import { DatabaseSync } from "node:sqlite"
import * as PostgresBackend from "../../../../PostgresBackend.ts"
import { pragma } from "../../../backend/sqlite/openChecks.ts"
import { formatThrownMessage } from "../../../base/diagnostics/formatError.ts"
import { VacuumFailed } from "../errors.ts"
import type { StoreSpec } from "../stores.ts"

/** Number of bytes freed per step. A smaller step holds the write lock for less time. */
const STEP_BYTES = 4_194_304

/** Delay between steps, in milliseconds, during which other writers can take the lock. */
const DELAY_MILLIS = 10

/** Maximum time to wait for another writer's lock, in milliseconds. */
const BUSY_TIMEOUT_MILLIS = 10_000

/** Returns the number of bytes freed. */
const vacuumSqlite = (store: StoreSpec, show: (text: string) => void): Effect.Effect<number, VacuumFailed> => {
  const attempt = <A>(use: () => A) =>
    Effect.try({
      try: use,
      catch: (thrown) => new VacuumFailed({ message: `${store.name}: ${formatThrownMessage(thrown)}` })
    })
  return Effect.acquireUseRelease(
    attempt(() => new DatabaseSync(store.filename!, { timeout: BUSY_TIMEOUT_MILLIS })),
    Effect.fnUntraced(function*(database) {
      const countFree = attempt(() => pragma(database, "freelist_count"))
      const pageSize = yield* attempt(() => pragma(database, "page_size"))
      const totalFree = yield* countFree
      let remaining = totalFree
      for (let before = Infinity; remaining > 0 && remaining < before;) {
        before = remaining
        yield* attempt(() => database.exec(`PRAGMA incremental_vacuum(${STEP_BYTES / pageSize})`))
        remaining = yield* countFree
        show(`${totalFree - remaining} of ${totalFree} free pages reclaimed`)
        yield* Effect.sleep(DELAY_MILLIS)
      }
      yield* attempt(() => database.exec("PRAGMA wal_checkpoint(PASSIVE)"))
      return (totalFree - remaining) * pageSize
    }),
    (database) => Effect.sync(() => database.close())
  )
}

/** Reclaims a store's unused disk space. It bypasses the driver, so the caller must first open the store to check it. */
export const vacuum = Effect.fnUntraced(function*(store: StoreSpec, show: (text: string) => void) {
  const result = (note: string, freedBytes?: number) => ({ store: store.name, freedBytes, note })
  if (store.kind === "foundationdb") return result("FoundationDB reclaims disk space automatically")
  if (store.kind === "sqlite") {
    return result("the file shrinks at the next checkpoint", yield* vacuumSqlite(store, show))
  }
  // The statement reports nothing before its end.
  const showTime = Stream.runForEach(
    Stream.zipWithIndex(Stream.tick("1 second")),
    ([, seconds]) => Effect.sync(() => show(`vacuuming for ${seconds} s`))
  )
  yield* Effect.raceFirst(PostgresBackend.vacuum(yield* store.postgres!), showTime)
  return result("the store's tables were vacuumed")
})
