/**
 * Gives a test file a database on the shared PostgreSQL server. Tests isolate their stores by schema. A file that kills,
 * reconfigures or measures the whole server gets its own, with the module tag `own-postgres` followed by the reason.
 */
import { Context, Effect, Layer } from "effect"
import { Backend, PostgresBackend } from "effect-dgen"
import { Client } from "pg"
import { afterAll, TestRunner } from "vitest"
import { partitionLockId } from "../../../src/internal/backend/postgres/common/partitions.ts"
import { until } from "../../support/until.ts"
import { createDatabase } from "./sharedServer.ts"
import { type Database, databaseAt, type Server, startServer } from "./throwawayServer.ts"

const startOwnServer = async () => {
  const started = await startServer()
  // If all tests of a file are skipped, Vitest runs no hook and ends the worker with SIGTERM, which skips the exit handlers.
  const exit = () => process.exit(143)
  process.once("SIGTERM", exit)
  afterAll(() => {
    process.off("SIGTERM", exit)
    started.stop()
  })
  return started
}

const own = TestRunner.getCurrentSuite().file.tags?.includes("own-postgres") ? await startOwnServer() : undefined

export const server: Database = own ?? await createDatabase()

/** Returns `server` with the functions that kill, restart and back it up. */
export const ownServer = (): Server => {
  if (own === undefined) throw new Error("This file shares its server. Give it the module tag own-postgres.")
  return own
}

// The system views cover all databases. The lock of database 0 orders the notifications of the whole server.
await server.run(`CREATE SCHEMA this_database;
  CREATE VIEW this_database.sessions AS SELECT * FROM pg_stat_activity WHERE datname = current_database();
  CREATE VIEW this_database.locks AS SELECT * FROM pg_locks
    WHERE pid IN (SELECT pid FROM this_database.sessions) AND database IS DISTINCT FROM 0`)

/** Makes the name of a role or a database unique to this file, because all files of a server share those names. */
export const uniqueName = (name: string): string => `${server.database}_${name}`

/** Returns the URL of another database on the same server. */
export const urlOfDatabase = (name: string): string => databaseAt(server.port, name).url

/** Matches the SQL text of a commit request. */
export const COMMIT_QUERY = /\.commit\(/

let schemas = 0

/** Returns an unused schema name, and so a separate store. */
export const freshSchema = (): string => `store_${++schemas}`

/** A backend layer on the default schema. */
export const layer = PostgresBackend.layer({ url: server.url })

/** Builds `count` layers on one store and returns their backends. */
export const backends = (count: number, schema = freshSchema(), url = server.url) =>
  Effect.replicateEffect(
    Effect.map(Layer.build(Layer.fresh(PostgresBackend.layer({ url, schema }))), Context.get(Backend.Backend)),
    count
  )

const WHOLE_SERVER = /pg_stat_activity|pg_locks|ALTER SYSTEM/i

export const run = (text: string) =>
  own === undefined && WHOLE_SERVER.test(text)
    ? Effect.die(`Other files share this server. Use this_database.sessions or this_database.locks in: ${text}`)
    : Effect.promise(() => server.run(text))

/** Waits until a query returns at least one row. */
export const untilRows = (text: string) => until(run(text), (rows) => rows.length > 0)

/** Opens a session that closes with the scope, and returns a function that runs statements in it. */
export const sessionOn = Effect.fnUntraced(function*(url: string) {
  const client = new Client({ connectionString: url })
  client.on("error", () => {})
  yield* Effect.acquireRelease(Effect.promise(() => client.connect()), () => Effect.promise(() => client.end()))
  return Object.assign((text: string) => Effect.promise(() => client.query(text)), { client })
})

export const session = sessionOn(server.url)

/** Locks the partition with the latest commit, and returns an effect that releases the lock. */
export const holdPartitionLock = Effect.fnUntraced(function*(schema: string) {
  const [{ partition, store }] = yield* run(
    `SELECT partition, store FROM ${schema}.conflict_log, ${schema}.meta ORDER BY version DESC LIMIT 1`
  )
  const blocker = yield* session
  yield* blocker(`BEGIN; SELECT pg_advisory_xact_lock(${partitionLockId(store, partition.toString("latin1"))})`)
  return blocker("COMMIT")
})
