/** Starts one PostgreSQL server per test file and stops it afterwards. Tests isolate their stores by schema. */
import { Context, Effect, Layer } from "effect"
import { Backend, PostgresBackend } from "effect-dgen"
import { Client } from "pg"
import { afterAll } from "vitest"
import { partitionLockId } from "../../../src/internal/backend/postgres/partitions.ts"
import { until } from "../../support/until.ts"
import { startServer } from "./throwawayServer.ts"

export const server = await startServer()

// If all tests of a file are skipped, Vitest runs no hook and ends the worker with SIGTERM, which skips the exit handlers.
const exit = () => process.exit(143)
process.once("SIGTERM", exit)
afterAll(() => {
  process.off("SIGTERM", exit)
  server.stop()
})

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

export const run = (text: string) => Effect.promise(() => server.run(text))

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
