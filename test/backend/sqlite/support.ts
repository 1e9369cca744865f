/** Helpers that open a SQLite backend, and write and check sequentially numbered keys. */
import { assert } from "@effect/vitest"
import { Context, Effect, Layer } from "effect"
import { DatabaseSync } from "node:sqlite"
import * as Backend from "../../../src/Backend.ts"
import { make } from "../../../src/internal/backend/memory/memory.ts"
import { SqliteFile } from "../../../src/internal/backend/sqlite/database.ts"
import { SqliteStore } from "../../../src/internal/backend/sqlite/store.ts"
import * as SqliteBackend from "../../../src/SqliteBackend.ts"
import { bytes, put, range, withDriver, write } from "../../support/driver.ts"

type Service = Backend.Backend["Service"]

export const withBackend = <A, E>(filename: string, use: (backend: Service) => Effect.Effect<A, E>) =>
  Effect.scoped(
    Effect.flatMap(
      Layer.build(SqliteBackend.layer({ filename })),
      (context) => use(Context.get(context, Backend.Backend))
    )
  )

/** Opens a connection of its own, like another process. Two backend layers would share one. */
export const openConnection = (filename: string) =>
  Effect.acquireRelease(
    Effect.sync(() => new SqliteStore(SqliteFile.open(filename))),
    (sqlite) => Effect.callback<void>((resume) => sqlite.onDrained(() => resume(Effect.sync(() => sqlite.close()))))
  ).pipe(Effect.flatMap(({ store }) => make(store)))

export const keyAt = (i: number): string => `k${String(i).padStart(4, "0")}`
export const valueAt = (i: number): string => `${i} `.repeat(60)

/** Writes sequentially numbered keys, one per commit. */
export const writeKeys = (backend: Service, from: number, count: number) =>
  Effect.forEach(
    Array.from({ length: count }, (_, i) => from + i),
    (i) => write(backend, put(keyAt(i), valueAt(i))),
    { discard: true }
  )

/**
 * Reads all numbered keys in one transaction and returns their count. Asserts that there are no gaps or wrong values.
 */
export const countKeyPrefix = (backend: Service, keys: number) =>
  Effect.map(withDriver(backend, (driver) => range(driver, "k", "l")), (rows) => {
    assert.isAtMost(rows.length, keys)
    const mismatch = rows.findIndex(([name, value], i) => name !== keyAt(i) || value !== valueAt(i))
    if (mismatch !== -1) assert.deepStrictEqual(rows[mismatch], [keyAt(mismatch), valueAt(mismatch)])
    return rows.length
  })

/** Reads a key on a separate connection, as another process would. */
export const readFromFile = (filename: string, key: string): string | undefined => {
  const db = new DatabaseSync(filename, { readOnly: true })
  const row = db.prepare("SELECT v FROM kv WHERE k = ?").get(bytes(key))
  db.close()
  return row === undefined ? undefined : Buffer.from(row.v as Uint8Array).toString("latin1")
}

/** Simulates an external commit that is neither synced nor recorded in the version file. Returns its version. */
export const commitUnsynced = (filename: string, key: string, value: string): number => {
  const db = new DatabaseSync(filename, { timeout: 1_000 })
  db.exec("PRAGMA synchronous = OFF; PRAGMA wal_autocheckpoint = 0; BEGIN IMMEDIATE")
  db.prepare("REPLACE INTO kv VALUES (?, ?)").run(bytes(key), bytes(value))
  db.exec("UPDATE meta SET value = value + 1 WHERE name = 'version'")
  db.exec("COMMIT")
  const version = Number(db.prepare("SELECT value FROM meta WHERE name = 'version'").get()!.value)
  db.close()
  return version
}
