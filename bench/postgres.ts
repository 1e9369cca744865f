/**
 * Durable calls on a PostgreSQL server against a bare `UPDATE` in its own transaction on it and against persisted entities of
 * Effect Cluster, jobs against pg-boss and graphile-worker, all on one server and as ratios within one run; and what the
 * store's tables take, also beside a transaction of somebody else's that stays open.
 *
 *   npm run bench:postgres
 *   npm run bench:postgres -- --only sizes --messages 1000000 --open 180
 *
 * `--only` is calls, jobs or sizes; `--messages` says after how many the sizes are taken, `--open` for how many seconds the
 * other transaction stays open.
 */
import { Effect, Layer, Schema } from "effect"
import { DgenServer, PostgresBackend, Tenant } from "effect-dgen"
import * as os from "node:os"
import { parseArgs } from "node:util"
import { Client } from "pg"
import { startServer } from "../test/postgres/throwawayServer.ts"
import { effectDgen, graphileWorker, pgBoss } from "./jobsContenders.ts"
import { compare } from "./jobsMeasures.ts"
import { pgConnection } from "./jobsServers.ts"
import { median } from "./median.ts"
import { clusterAdd, clusterLayer } from "./postgresCluster.ts"

const options = parseArgs({
  options: {
    only: { type: "string" },
    messages: { type: "string", default: "50000" },
    open: { type: "string", default: "10" }
  }
}).values

/** Rounds are short and take turns, and the one in the middle counts: a disk's speed changes from second to second. */
const ROUNDS = 31
const ROUND_MILLIS = 200

/** So long each runs before it is measured: the compiler works on a call's code for its first ten thousand runs and more. */
const WARM_MILLIS = 10_000

const CALLERS = 64

/** So many messages are sent, and handled, in one transaction. */
const BATCH = 500

/** So often the sizes are shown on the way. */
const SAMPLES = 5

/** Beside the open transaction a batch is sent so often. */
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

/** Milliseconds for each run of an effect that so many callers repeat for a while. */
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

// on a disk: in memory a sync costs nothing, and what is compared is the processor alone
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
  const times = (name: Name, other: Name) => `${(millis(name) / millis(other)).toFixed(2)} times`
  row("a bare UPDATE after another", millis("bare"), "1")
  row("a call after another", millis("sequential"), `${times("sequential", "bare")} a bare one`)
  row(`a call of ${CALLERS} callers`, millis("concurrent"), `${times("sequential", "concurrent")} as many`)
  row("a call of Effect Cluster after another", millis("clusterSequential"), `${times("clusterSequential", "sequential")} ours`)
  row(`a call of Effect Cluster of ${CALLERS} callers`, millis("clusterConcurrent"), `${times("clusterConcurrent", "concurrent")} ours`)
}).pipe(Effect.provide(clusterLayer(server.url)))

const size = (table: string): Promise<string> =>
  server.run(
    `SELECT pg_size_pretty(pg_total_relation_size('effect_dgen.${table}')) AS size, ` +
      `(SELECT count(*) FROM effect_dgen.${table})::int AS rows, n_dead_tup AS dead FROM pg_stat_user_tables ` +
      `WHERE schemaname = 'effect_dgen' AND relname = '${table}'`
  ).then(([row]) => `${table} ${row.size} (${row.rows} rows, ${row.dead} dead)`)

const sizes = Effect.gen(function*() {
  const counter = yield* Counter.start(behaviour, { tuid: ["cast"], consumeK: BATCH })
  const add = counter.call("Add", { by: 0 }, { timeout: "60 seconds" })
  // the call is answered when all before it are handled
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
  const paced = Math.ceil(Number(options.open) * 1_000 / BATCH_INTERVAL_MILLIS / SAMPLES)
  for (let sample = 1; sample <= SAMPLES; sample++) {
    yield* Effect.replicateEffect(Effect.all([batch, Effect.sleep(BATCH_INTERVAL_MILLIS)], { concurrency: 2 }), paced)
    yield* show(`after ${sample * paced * BATCH} beside an open transaction`)
  }
  yield* Effect.promise(() => client.query("COMMIT"))
  yield* show("when it has ended")
  yield* PostgresBackend.vacuum({ url: server.url })
  yield* show("and vacuum has passed")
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
