/** One server a test file, that ends with it; each layer of a suite has its own schema. */
import { Context, Effect, Layer } from "effect"
import { Backend, PostgresBackend } from "effect-dgen"
import { Client } from "pg"
import { afterAll, vi } from "vitest"
import { lockOf } from "../../src/internal/postgres/lanes.ts"
import { startServer } from "./throwawayServer.ts"

export const server = await startServer()
afterAll(() => server.stop())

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
export const until = (text: string) =>
  Effect.repeat(Effect.andThen(Effect.sleep(5), run(text)), { until: (rows) => rows.length > 0 })

/** Runs statements in one session, which ends with the scope. */
export const session = Effect.gen(function*() {
  const client = new Client({ connectionString: server.url })
  yield* Effect.acquireRelease(Effect.promise(() => client.connect()), () => Effect.promise(() => client.end()))
  return Object.assign((text: string) => Effect.promise(() => client.query(text)), { client })
})

/** Takes the lock of the lane with the last commit, and succeeds with what gives it up. */
export const turnOf = Effect.fnUntraced(function*(schema: string) {
  const [{ lane, store }] = yield* run(
    `SELECT lane, store FROM ${schema}.log, ${schema}.meta ORDER BY version DESC LIMIT 1`
  )
  const mine = yield* session
  yield* mine(`BEGIN; SELECT pg_advisory_xact_lock(${lockOf(store, lane.toString("latin1"))})`)
  return mine("COMMIT")
})

/** The driver's clock stands until the scope ends, so that it forgets no version on a slow machine. Succeeds with what moves it. */
export const standingTime = Effect.gen(function*() {
  let now = performance.now()
  yield* Effect.acquireRelease(
    Effect.sync(() => vi.spyOn(performance, "now").mockImplementation(() => now)),
    (spy) => Effect.sync(() => spy.mockRestore())
  )
  return (millis: number) => void (now += millis)
})
