/**
 * Compares durable calls on a FoundationDB cluster with bare transactions of the `foundationdb` package. All ratios
 * come from one run.
 *
 * Run it with `npm run bench -- foundationdb`. It uses one process; `npm run bench -- fleet` measures several.
 */
import { Effect, Layer, Schema } from "effect"
import { DgenServer, FoundationDbBackend, Tenant } from "effect-dgen"
import { findFoundationDb, whySkipped } from "../../scripts/foundationDb.mjs"
import {
  type FdbModule,
  type FdbTransaction,
  importFoundationDb
} from "../../src/internal/backend/foundationdb/fdbModule.ts"
import { startCluster } from "../../test/backend/foundationdb/throwawayCluster.ts"
import { median } from "../support/median.ts"

/**
 * Number of measured rounds. Short rounds alternate between the variants after a JIT warm-up, and the median is
 * reported.
 */
const ROUNDS = 41
const WARM_ROUNDS = 30
const ROUND_CALLS = 100
/** Each concurrent caller makes a tenth of this number of calls. */
const CALLS = 500
const CALLERS = 64
const CASTS = 10_000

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

/** Returns the duration of an effect in milliseconds. */
const time = <A, E, R>(effect: Effect.Effect<A, E, R>) =>
  Effect.gen(function*() {
    const start = performance.now()
    yield* effect
    return performance.now() - start
  })

const row = (name: string, ...columns: ReadonlyArray<string>) =>
  console.log(name.padEnd(58) + columns.map((column) => ` ${column}`.padStart(18)).join(""))

/** Returns an effect that runs one round of transactions on the bare `foundationdb` package. Each increments one key. */
const makeBareRound = Effect.fnUntraced(function*(clusterFile: string) {
  const fdb = (yield* Effect.promise(importFoundationDb)) as FdbModule & {
    readonly open: (clusterFile: string) => {
      readonly doTn: (body: (transaction: FdbTransaction) => Promise<void>) => Promise<void>
      readonly close: () => void
    }
  }
  const db = yield* Effect.acquireRelease(
    Effect.sync(() => fdb.open(clusterFile)),
    (open) => Effect.sync(() => open.close())
  )
  const key = Buffer.from("bench-bare")
  return Effect.promise(async () => {
    for (let i = 0; i < ROUND_CALLS; i++) {
      await db.doTn(async (transaction) => {
        const value = await transaction.get(key)
        transaction.set(key, Buffer.from(String(Number(value === undefined ? 0 : Buffer.from(value).toString()) + 1)))
      })
    }
  })
})

/** Runs concurrent callers and returns the latency of the slowest call. */
const callConcurrently = (server: Counter["Service"]) =>
  Effect.gen(function*() {
    let longest = 0
    const call = Effect.map(time(server.call("Add", { by: 1 })), (millis) => {
      longest = Math.max(longest, millis)
    })
    yield* Effect.all(
      Array.from({ length: CALLERS }, () => Effect.repeat(call, { times: CALLS / 10 - 1 })),
      { concurrency: "unbounded" }
    )
    return longest
  })

const run = (clusterFile: string) =>
  Effect.gen(function*() {
    const inline = yield* Counter.start(behaviour, { tuid: ["inline"] })
    const queued = yield* Counter.start(behaviour, { tuid: ["queued"], consumeK: 100 })
    const calls = (server: Counter["Service"]) =>
      time(Effect.replicateEffect(server.call("Add", { by: 1 }), ROUND_CALLS, { discard: true }))
    const round = Effect.all([time(yield* makeBareRound(clusterFile)), calls(inline), calls(queued)])
    const rounds = (yield* Effect.replicateEffect(round, WARM_ROUNDS + ROUNDS)).slice(WARM_ROUNDS)
    const medianMillis = (index: number) => median(rounds.map((times) => times[index]!)) / ROUND_CALLS
    const [base, inlineMillis, queuedMillis] = [medianMillis(0), medianMillis(1), medianMillis(2)]
    row("", "ms", "")
    row("bare transaction: one read, one write", base.toFixed(3))
    row("call, inline", inlineMillis.toFixed(3), `${(inlineMillis / base).toFixed(2)} x bare`)
    row("call, queued", queuedMillis.toFixed(3), `${(queuedMillis / base).toFixed(2)} x bare`)
    const total = CALLERS * CALLS / 10
    for (
      const [title, server, sequentialMillis] of [["consumeK 1", inline, inlineMillis], [
        "consumeK 100",
        queued,
        queuedMillis
      ]] as const
    ) {
      let longest = 0
      const millis = yield* time(Effect.map(callConcurrently(server as Counter["Service"]), (found) => {
        longest = found
      }))
      row(
        `${CALLERS} callers on one server, ${title}`,
        (millis / total).toFixed(3),
        `${(total / millis * 1000).toFixed(0)}/s`,
        `${(base * total / millis).toFixed(1)} x bare`,
        `${(sequentialMillis * total / millis).toFixed(1)} x seq.`,
        `longest ${longest.toFixed(0)} ms`
      )
    }
    const casts = yield* Counter.start(behaviour, { tuid: ["casts"], consume: false })
    for (let i = 0; i < CASTS; i += 500) {
      yield* casts.castAll(Array.from({ length: 500 }, () => ["Bump"] as const))
    }
    const drain = yield* time(Effect.gen(function*() {
      const server = yield* Counter.start(behaviour, { tuid: ["casts"], consumeK: 100 })
      yield* Effect.repeat(server.queueLength, { while: (length) => length > 0 })
    }))
    row(
      `${CASTS} casts drained, consumeK 100`,
      (drain / CASTS).toFixed(3),
      `${(CASTS / drain * 1000).toFixed(0)}/s`,
      `${(base * CASTS / drain).toFixed(1)} x bare`
    )
  }).pipe(
    Effect.scoped,
    Effect.provide(Layer.provide(Tenant.layer(["bench"]), FoundationDbBackend.layer({ clusterFile })))
  )

const skipReason = whySkipped()
if (skipReason !== undefined) console.log(`FoundationDB is not available: ${skipReason}`)
else {
  const found = findFoundationDb()
  const cluster = found.clusterFile === undefined
    ? await startCluster(found)
    : { clusterFile: found.clusterFile, stop: () => {} }
  await Effect.runPromise(run(cluster.clusterFile))
  await Effect.runPromise(
    Effect.scoped(
      Effect.provide(Tenant.remove(["bench"]), FoundationDbBackend.layer({ clusterFile: cluster.clusterFile }))
    )
  )
  cluster.stop()
}
