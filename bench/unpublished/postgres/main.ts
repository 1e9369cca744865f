/**
 * Runs three benchmarks on one PostgreSQL server. All ratios come from one run.
 *
 * - `calls` compares durable calls with a bare `UPDATE` in its own transaction, and with persisted entities of Effect
 *   Cluster.
 * - `jobs` compares jobs with pg-boss and graphile-worker.
 * - `sizes` reports the sizes of the store's tables, with and without an unrelated long-running transaction.
 *
 * ```sh
 * npm run bench -- postgres
 * npm run bench -- postgres --only sizes --messages 1000000 --open 180
 * ```
 *
 * `--only` selects one benchmark. For `sizes`, `--messages` is the number of messages to send, and `--open` is the
 * duration of the long-running transaction in seconds.
 */
import { Effect, Layer, Schema } from "effect"
import { DgenServer, PostgresBackend, Tenant } from "effect-dgen"
import * as os from "node:os"
import { parseArgs } from "node:util"
import { Client } from "pg"
import { startServer } from "../../../test/backend/postgres/throwawayServer.ts"
import { pgConnection } from "../../support/databaseServers.ts"
import { median } from "../../support/median.ts"
import { graphileWorker, pgBoss } from "../jobs/competitors.ts"
import { effectDgen } from "../jobs/contenders.ts"
import { compare } from "../jobs/measures.ts"
import { clusterAdd, clusterLayer } from "./cluster.ts"

const options = parseArgs({
  options: {
    only: { type: "string" },
    messages: { type: "string", default: "50000" },
    open: { type: "string", default: "10" }
  }
}).values

/** Number of rounds. Disk speed varies from second to second, so short rounds alternate and the median is reported. */
const ROUNDS = 31
const ROUND_MILLIS = 200

/** Warm-up time per variant, in milliseconds. The JIT compiler keeps optimizing for more than 10,000 calls. */
const WARM_MILLIS = 10_000

const CALLERS = 64

/** Number of messages that are sent, and handled, per transaction. */
const BATCH = 500

/** Number of times the table sizes are printed in each phase. */
const SAMPLES = 5

/** Interval between batches while the long-running transaction is open, in milliseconds. */
const BATCH_INTERVAL_MILLIS = 500

class Counter extends DgenServer.Service<Counter>()("Counter", {
  state: Schema.Struct({ count: Schema.Int }),
  messages: {
    Add: DgenServer.call({ payload: { by: Schema.Int }, success: Schema.Int }),
    Bump: DgenServer.cast()
  }
}) {}

const behaviour = Counter.behaviour({
  init: Effect.succeed({ count: 0 }),
  handlers: {
    Add: ({ by }, state) => DgenServer.reply(state.count + by, { count: state.count + by }),
    Bump: (_, state) => DgenServer.noReply({ count: state.count + 1 })
  }
})

/** Repeats an effect in `callers` fibers for `millis`, and returns the elapsed milliseconds per run. */
const millisPerRun = (effect: Effect.Effect<unknown, unknown>, callers: number, millis: number) =>
  Effect.gen(function*() {
    const start = performance.now()
    let count = 0
    const caller = Effect.whileLoop({
      while: () => performance.now() - start < millis,
      body: () => effect,
      step: () => count++
    })
    yield* Effect.all(Array.from({ length: callers }, () => caller), { concurrency: "unbounded" })
    return (performance.now() - start) / count
  })

const row = (name: string, millis: number, ratio: string) =>
  console.log(name.padEnd(56) + `${millis.toFixed(3)} ms`.padStart(12) + ratio.padStart(24))

// Use a real disk. On an in-memory file system a sync is free, and the benchmark would compare only CPU cost.
const server = await startServer(["max_connections=200"], os.tmpdir())
const client = new Client({ connectionString: server.url })
await client.connect()
await client.query("CREATE TABLE bare (id int PRIMARY KEY, count int); INSERT INTO bare VALUES (1, 0)")

const bare = Effect.promise(() => client.query("UPDATE bare SET count = count + 1 WHERE id = 1 RETURNING count"))

const calls = Effect.gen(function*() {
  const counter = yield* Counter.start(behaviour, { tuid: ["called"] })
  const add = counter.call("Add", { by: 1 }, { timeout: "60 seconds" })
  const clustered = yield* clusterAdd
  const round = (millis: number) =>
    Effect.all({
      bare: millisPerRun(bare, 1, millis),
      sequential: millisPerRun(add, 1, millis),
      concurrent: millisPerRun(add, CALLERS, millis),
      clusterSequential: millisPerRun(clustered, 1, millis),
      clusterConcurrent: millisPerRun(clustered, CALLERS, millis)
    })
  yield* Effect.all([add, clustered, round(WARM_MILLIS)])
  const rounds = yield* Effect.replicateEffect(round(ROUND_MILLIS), ROUNDS)
  type Name = keyof typeof rounds[number]
  const millis = (name: Name) => median(rounds.map((result) => result[name]))
  const times = (name: Name, other: Name) => `${(millis(name) / millis(other)).toFixed(2)} x`
  row("bare UPDATE, sequential", millis("bare"), "1")
  row("call, sequential", millis("sequential"), `${times("sequential", "bare")} bare`)
  row(`call, ${CALLERS} callers`, millis("concurrent"), `${times("sequential", "concurrent")} sequential rate`)
  row(
    "Effect Cluster call, sequential",
    millis("clusterSequential"),
    `${times("clusterSequential", "sequential")} effect-dgen`
  )
  row(
    `Effect Cluster call, ${CALLERS} callers`,
    millis("clusterConcurrent"),
    `${times("clusterConcurrent", "concurrent")} effect-dgen`
  )
}).pipe(Effect.provide(clusterLayer(server.url)))

const size = (table: string): Promise<string> =>
  server.run(
    `SELECT pg_size_pretty(pg_total_relation_size('effect_dgen.${table}')) AS size, ` +
      `(SELECT count(*) FROM effect_dgen.${table})::int AS rows, n_dead_tup AS dead FROM pg_stat_user_tables ` +
      `WHERE schemaname = 'effect_dgen' AND relname = '${table}'`
  ).then(([row]) => `${table} ${row.size} (${row.rows} rows, ${row.dead} dead)`)

const sizes = Effect.gen(function*() {
  // `consumeK` is the maximum number of messages that one transaction handles.
  const counter = yield* Counter.start(behaviour, { tuid: ["cast"], consumeK: BATCH })
  const add = counter.call("Add", { by: 0 }, { timeout: "60 seconds" })
  // The call returns once all earlier casts are handled.
  const batch = Effect.andThen(counter.castAll(Array.from({ length: BATCH }, () => ["Bump"] as const)), add)
  const start = performance.now()
  const show = Effect.fnUntraced(function*(when: string) {
    const call = yield* millisPerRun(counter.call("Add", { by: 1 }), 1, ROUND_MILLIS)
    const tables = yield* Effect.promise(() => Promise.all(["conflict_log", "data"].map(size)))
    const seconds = ((performance.now() - start) / 1_000).toFixed(0)
    console.log(`${seconds} s, ${when}: ${tables.join(", ")}, a queued call ${call.toFixed(1)} ms`)
  })
  const batches = Math.ceil(Number(options.messages) / BATCH / SAMPLES)
  for (let sample = 1; sample <= SAMPLES; sample++) {
    yield* Effect.replicateEffect(batch, batches, { discard: true })
    yield* show(`after ${sample * batches * BATCH} messages`)
  }
  yield* Effect.promise(() => client.query("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT count(*) FROM bare"))
  // Number of batches per sample.
  const paced = Math.ceil(Number(options.open) * 1_000 / BATCH_INTERVAL_MILLIS / SAMPLES)
  for (let sample = 1; sample <= SAMPLES; sample++) {
    yield* Effect.replicateEffect(Effect.all([batch, Effect.sleep(BATCH_INTERVAL_MILLIS)], { concurrency: 2 }), paced)
    yield* show(`after ${sample * paced * BATCH} messages with an open transaction`)
  }
  yield* Effect.promise(() => client.query("COMMIT"))
  yield* show("after the transaction commits")
  yield* PostgresBackend.vacuum({ url: server.url })
  yield* show("after vacuum")
})

const jobs = Effect.promise(async () => {
  let queues = 0
  const postgres = { ...pgConnection(server.port), stop: () => Promise.resolve() }
  await compare([
    effectDgen("PostgreSQL", () => ({
      backend: PostgresBackend.layer({ url: server.url, schema: `jobs_${++queues}` }),
      remove: () => {}
    })),
    await pgBoss(postgres),
    await graphileWorker(postgres)
  ])
})

const tenant = Layer.provide(Tenant.layer(["bench"]), PostgresBackend.layer({ url: server.url }))
for (const [name, part] of Object.entries({ calls, jobs, sizes })) {
  if ((options.only ?? name) === name) await Effect.runPromise(Effect.provide(Effect.scoped(part), tenant))
}
await client.end()
server.stop()
