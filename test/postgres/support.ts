/** One server a test file, that ends with it; each layer of a suite has its own schema. */
import { Context, Effect, Layer } from "effect"
import { Backend, PostgresBackend } from "effect-dgen"
import { Client } from "pg"
import { afterAll } from "vitest"
import { partitionLockId } from "../../src/internal/backend/postgres/partitions.ts"
import { until } from "../support/until.ts"
import { startServer } from "./throwawayServer.ts"

export const server = await startServer()
afterAll(() => server.stop())

/** What the text of a message that commits has. */
export const COMMIT_QUERY = /\.commit\(/

let schemas = 0

/** A store of its own. */
export const freshSchema = (): string => `store_${++schemas}`

/** The layer of a store of its own. */
export const layer = PostgresBackend.layer({ url: server.url })

/** Backends of as many layers on one store of their own. */
export const backends = (count: number, schema = freshSchema(), url = server.url) =>
  Effect.replicateEffect(
    Effect.map(Layer.build(Layer.fresh(PostgresBackend.layer({ url, schema }))), Context.get(Backend.Backend)),
    count
  )

export const run = (text: string) => Effect.promise(() => server.run(text))

/** Waits until a statement selects something. */
export const untilRows = (text: string) => until(run(text), (rows) => rows.length > 0)

/** Runs statements in one session, which ends with the scope. */
export const session = Effect.gen(function*() {
  const client = new Client({ connectionString: server.url })
  yield* Effect.acquireRelease(Effect.promise(() => client.connect()), () => Effect.promise(() => client.end()))
  return Object.assign((text: string) => Effect.promise(() => client.query(text)), { client })
})

/** Takes the lock of the lane with the last commit, and succeeds with what gives it up. */
export const holdPartitionLock = Effect.fnUntraced(function*(schema: string) {
  const [{ partition, store }] = yield* run(
    `SELECT partition, store FROM ${schema}.conflict_log, ${schema}.meta ORDER BY version DESC LIMIT 1`
  )
  const blocker = yield* session
  yield* blocker(`BEGIN; SELECT pg_advisory_xact_lock(${partitionLockId(store, partition.toString("latin1"))})`)
  return blocker("COMMIT")
})
