/**
 * Reclaims disk space while the application keeps running. A SQLite file is vacuumed incrementally, so that its write
 * lock is held for only milliseconds at a time. PostgreSQL tables are vacuumed with `VACUUM`. FoundationDB reclaims
 * space automatically.
 */
import * as Effect from "effect/Effect"
import { DatabaseSync } from "node:sqlite"
import type { BackendError } from "../../../BackendError.ts"
import * as PostgresBackend from "../../../PostgresBackend.ts"
import { formatThrownMessage } from "../../diagnostics/formatError.ts"
import { VacuumFailed } from "./errors.ts"
import { buildBackend, type StoreSpec } from "./stores.ts"

/** Number of bytes freed per step. A smaller step holds the write lock for less time. */
const STEP_BYTES = 4_194_304

/** Pause between steps, in milliseconds, during which other writers can take the lock. */
const PAUSE_MILLIS = 10

/** Maximum time to wait for another writer's lock, in milliseconds. */
const BUSY_TIMEOUT_MILLIS = 10_000

/** The result of a vacuum. */
export interface VacuumResult {
  readonly store: string
  readonly freedBytes: number | undefined
  readonly note: string
}

const toVacuumFailed = (store: StoreSpec, thrown: unknown) =>
  new VacuumFailed({ message: `${store.name}: ${formatThrownMessage(thrown)}` })

const readPragma = (database: DatabaseSync, pragma: string): number =>
  Number(Object.values(database.prepare(`PRAGMA ${pragma}`).get() ?? { none: 0 })[0])

const vacuumSqlite = (store: StoreSpec, show: (text: string) => void): Effect.Effect<VacuumResult, VacuumFailed> => {
  const open = Effect.try({
    try: () => {
      const database = new DatabaseSync(store.filename!, { timeout: BUSY_TIMEOUT_MILLIS })
      return database
    },
    catch: (thrown) => toVacuumFailed(store, thrown)
  })
  const step = (database: DatabaseSync, pages: number, totalFree: number) =>
    Effect.try({
      try: () => {
        database.exec(`PRAGMA incremental_vacuum(${pages})`)
        const remaining = readPragma(database, "freelist_count")
        show(`${totalFree - remaining} of ${totalFree} free pages reclaimed`)
        return remaining
      },
      catch: (thrown) => toVacuumFailed(store, thrown)
    })
  return Effect.acquireUseRelease(
    open,
    (database) =>
      Effect.gen(function*() {
        const pageSize = readPragma(database, "page_size")
        const totalFree = readPragma(database, "freelist_count")
        let remaining = totalFree
        for (let before = Infinity; remaining > 0 && remaining < before;) {
          before = remaining
          remaining = yield* step(database, STEP_BYTES / pageSize, totalFree)
          yield* Effect.sleep(PAUSE_MILLIS)
        }
        yield* Effect.try({
          try: () => database.exec("PRAGMA wal_checkpoint(PASSIVE)"),
          catch: (thrown) => toVacuumFailed(store, thrown)
        })
        const note = "the file shrinks at the next checkpoint"
        return { store: store.name, freedBytes: (totalFree - remaining) * pageSize, note }
      }),
    (database) => Effect.sync(() => database.close())
  )
}

/**
 * Opens the store to check that it is an effect-dgen store in the current format. Vacuuming itself bypasses the driver.
 */
const checkStore = (store: StoreSpec): Effect.Effect<unknown, BackendError> => Effect.scoped(buildBackend(store))

/** Reclaims a store's unused disk space. */
export const vacuum = (
  store: StoreSpec,
  show: (text: string) => void
): Effect.Effect<VacuumResult, VacuumFailed | BackendError> => {
  switch (store.kind) {
    case "sqlite":
      return Effect.andThen(checkStore(store), vacuumSqlite(store, show))
    case "postgres":
      return Effect.as(Effect.andThen(checkStore(store), PostgresBackend.vacuum(store.postgres!)), {
        store: store.name,
        freedBytes: undefined,
        note: "the store's tables were vacuumed"
      })
    case "foundationdb":
      return Effect.succeed({
        store: store.name,
        freedBytes: undefined,
        note: "FoundationDB reclaims disk space automatically"
      })
  }
}
