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
import { build, type Store } from "./stores.ts"

/** Number of bytes freed per step. A smaller step holds the write lock for less time. */
const STEP_BYTES = 4_194_304

/** Pause between steps, in milliseconds, during which other writers can take the lock. */
const PAUSE_MILLIS = 10

/** Maximum time to wait for another writer's lock, in milliseconds. */
const BUSY_MILLIS = 10_000

/** The result of a vacuum. */
export interface Vacuumed {
  readonly store: string
  readonly freedBytes: number | undefined
  readonly note: string
}

const failed = (store: Store, thrown: unknown) =>
  new VacuumFailed({ message: `${store.name}: ${formatThrownMessage(thrown)}` })

const number = (database: DatabaseSync, pragma: string): number =>
  Number(Object.values(database.prepare(`PRAGMA ${pragma}`).get() ?? { none: 0 })[0])

const sqlite = (store: Store, show: (text: string) => void): Effect.Effect<Vacuumed, VacuumFailed> => {
  const open = Effect.try({
    try: () => {
      const database = new DatabaseSync(store.filename!, { timeout: BUSY_MILLIS })
      return database
    },
    catch: (thrown) => failed(store, thrown)
  })
  const step = (database: DatabaseSync, pages: number, whole: number) =>
    Effect.try({
      try: () => {
        database.exec(`PRAGMA incremental_vacuum(${pages})`)
        const left = number(database, "freelist_count")
        show(`${whole - left} of ${whole} free pages reclaimed`)
        return left
      },
      catch: (thrown) => failed(store, thrown)
    })
  return Effect.acquireUseRelease(
    open,
    (database) =>
      Effect.gen(function*() {
        const page = number(database, "page_size")
        const whole = number(database, "freelist_count")
        let left = whole
        for (let before = Infinity; left > 0 && left < before;) {
          before = left
          left = yield* step(database, STEP_BYTES / page, whole)
          yield* Effect.sleep(PAUSE_MILLIS)
        }
        yield* Effect.try({
          try: () => database.exec("PRAGMA wal_checkpoint(PASSIVE)"),
          catch: (thrown) => failed(store, thrown)
        })
        const note = "the file shrinks at the next checkpoint"
        return { store: store.name, freedBytes: (whole - left) * page, note }
      }),
    (database) => Effect.sync(() => database.close())
  )
}

/**
 * Opens the store to check that it is an effect-dgen store in the current format. Vacuuming itself bypasses the driver.
 */
const checkStore = (store: Store): Effect.Effect<unknown, BackendError> => Effect.scoped(build(store))

/** Reclaims a store's unused disk space. */
export const vacuum = (
  store: Store,
  show: (text: string) => void
): Effect.Effect<Vacuumed, VacuumFailed | BackendError> => {
  switch (store.kind) {
    case "sqlite":
      return Effect.andThen(checkStore(store), sqlite(store, show))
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
