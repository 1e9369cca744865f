/**
 * The format fence of each store, as decision 33 specifies it. A later library does exactly this to stop the processes
 * of this one, so these statements are part of the released format and must not change to make a test pass.
 */
import { Effect } from "effect"
import { type Backend, Tuple } from "effect-dgen"
import { DatabaseSync } from "node:sqlite"
import { Client } from "pg"
import { endOfRawPrefix } from "../../../src/internal/base/encoding/tuple/ranges.ts"
import { withDriver, write } from "../../support/driver.ts"
import { retrying } from "../../support/timeline.ts"
import { untilTrue } from "../../support/until.ts"

export interface FormatFence {
  /**
   * Sets the format version, and returns when no transaction of another version can commit. A negative one is a format
   * fence.
   */
  readonly set: (format: number) => Effect.Effect<void>
  /** Reads what has been committed, in spite of the format fence. */
  readonly contents: Effect.Effect<unknown>
}

export const sqliteFence = (filename: string): FormatFence => {
  const connected = <A>(use: (db: DatabaseSync) => Effect.Effect<A>) =>
    Effect.acquireUseRelease(Effect.sync(() => new DatabaseSync(filename)), use, (db) => Effect.sync(() => db.close()))
  // Waiting in SQLite would block the thread on which the holder of the lock runs.
  const tryLock = (db: DatabaseSync) => {
    try {
      db.exec("BEGIN IMMEDIATE")
    } catch (error) {
      if (!String(error).includes("locked")) throw error
    }
    return db.isTransaction
  }
  return {
    set: (format) =>
      connected((db) =>
        Effect.map(untilTrue(() => tryLock(db)), () =>
          db.exec(`PRAGMA user_version = ${format};
            CREATE TABLE fence (unused); DROP TABLE fence;
            UPDATE meta SET value = value + sign(value) WHERE name = 'version';
            COMMIT`))
      ),
    contents: connected((db) => Effect.sync(() => db.prepare("SELECT hex(k) k, hex(v) v FROM kv").all()))
  }
}

export const postgresFence = (url: string, schema: string): FormatFence => {
  const run = (text: string) =>
    Effect.promise(async () => {
      const client = new Client({ connectionString: url })
      await client.connect()
      return (await client.query(text).finally(() => client.end())).rows
    })
  const tables = ["data", "hot_values", "long_keys", "pending_commits"]
  return {
    set: (format) =>
      Effect.asVoid(
        Effect.andThen(run(`UPDATE ${schema}.meta SET format = ${format}`), run(`TRUNCATE ${schema}.incarnation`))
      ),
    contents: run(`${tables.map((table) => `SELECT r::text FROM ${schema}.${table} r`).join(" UNION ALL ")} ORDER BY 1`)
  }
}

/** The key of the format marker that stops the opening, creation and removal of all tenants. */
export const STORE_MARKER = Tuple.pack([2 ** 36])

const CHANGE_METADATA_VERSION: Backend.Mutation = {
  op: "versionstampedValue",
  key: Buffer.from("\xff/metadataVersion", "latin1"),
  value: new Uint8Array(10),
  position: 0
}

/**
 * The format fence of one directory, on FoundationDB and on a driver of `Driver.make`. A migration sets it on
 * `STORE_MARKER`, or on FoundationDB on a directory that encloses its tenants. It then lists the tenants, and sets it
 * on each.
 */
export const markerFence = (backend: Backend.Backend["Service"], prefix: Uint8Array): FormatFence => ({
  set: (format) => {
    const mutations: Array<Backend.Mutation> = [{ op: "set", key: prefix, value: Tuple.pack([format]) }]
    if (backend.name === "foundationdb") mutations.push(CHANGE_METADATA_VERSION)
    return Effect.asVoid(retrying(write(backend, ...mutations)))
  },
  contents: retrying(
    withDriver(backend, (driver) => driver.getRange(prefix, endOfRawPrefix(prefix), { limit: 1e6, reverse: false }))
  )
})
