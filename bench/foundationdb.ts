/**
 * Compares durable calls on a FoundationDB cluster with bare transactions of the `foundationdb` package. All ratios
 * come from one run.
 *
 * Run it with `npm run bench:foundationdb`.
 */
import { Context, Effect, Layer, Schema } from "effect"
import { Backend, type BackendError, DgenServer, FoundationDbBackend, Tenant } from "effect-dgen"
import { fork } from "node:child_process"
import { once } from "node:events"
import { findFoundationDb, whySkipped } from "../scripts/foundationDb.mjs"
import {
  type FdbModule,
  type FdbTransaction,
  importFoundationDb
} from "../src/internal/backend/foundationdb/fdbModule.ts"
import { startCluster } from "../test/foundationdb/throwawayCluster.ts"
import { median } from "./median.ts"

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
const PROCESSES = 2
const CALLS_PER_PROCESS = 640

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

/** Counts the conflicts of all transactions of a backend. */
const countConflicts = (
  backend: Backend.Backend["Service"],
  counters: { conflicts: number }
): Backend.Backend["Service"] => ({
  ...backend,
  begin: Effect.map(backend.begin, (driver): Backend.DriverTransaction => ({
    readVersion: driver.readVersion,
    get: (key) => driver.get(key),
    getRange: (begin, end, options) => driver.getRange(begin, end, options),
    commit: (request, accepted) =>
      Effect.tapError(driver.commit(request, accepted), (error: BackendError.BackendError) =>
        Effect.sync(() => {
          if (error.reason._tag === "Conflict") counters.conflicts++
        })),
    close: () => driver.close(),
    speculativeReads: driver.speculativeReads
  }))
})

const counters = { conflicts: 0 }

const tenantLayer = (clusterFile: string, path: ReadonlyArray<string>) =>
  Tenant.layer(path).pipe(
    Layer.provide(Layer.effect(
      Backend.Backend,
      Effect.map(
        Layer.build(FoundationDbBackend.layer({ clusterFile })),
        (context) => countConflicts(Context.get(context, Backend.Backend), counters)
      )
    ))
  )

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

const runSingleProcess = (clusterFile: string) =>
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
  }).pipe(Effect.scoped, Effect.provide(tenantLayer(clusterFile, ["bench", "single"])))

/** Runs one of several processes that all start and call the same servers. Reports its duration and conflict count. */
const worker = (clusterFile: string, servers: number) =>
  Effect.gen(function*() {
    const all = yield* Effect.forEach(
      Array.from({ length: servers }, (_, i) => i),
      (i) => Counter.start(behaviour, { tuid: ["shared", i] })
    )
    const started = new Promise((resolve) => process.once("message", resolve))
    process.send?.("ready")
    yield* Effect.promise(() => started)
    counters.conflicts = 0
    const millis = yield* time(Effect.all(
      Array.from({ length: CALLERS / PROCESSES }, (_, i) =>
        Effect.repeat(all[i % servers]!.call("Add", { by: 1 }, { timeout: "60 seconds" }), {
          times: CALLS_PER_PROCESS / (CALLERS / PROCESSES) - 1
        })),
      { concurrency: "unbounded" }
    ))
    process.send?.({ millis, conflicts: counters.conflicts })
    process.disconnect()
  }).pipe(Effect.scoped, Effect.provide(tenantLayer(clusterFile, ["bench", `shared ${servers}`])))

const runMultiProcess = async (clusterFile: string, servers: number) => {
  const children = Array.from(
    { length: PROCESSES },
    () => fork(import.meta.filename, [clusterFile, String(servers)], { execArgv: ["--conditions=effect-dgen-source"] })
  )
  const next = () => Promise.all(children.map((child) => new Promise<any>((resolve) => child.once("message", resolve))))
  const exits = children.map((child) => once(child, "exit"))
  await next()
  const pendingReports = next()
  for (const child of children) child.send("go")
  const reports = await pendingReports
  await Promise.all(exits)
  const calls = PROCESSES * CALLS_PER_PROCESS
  const millis = Math.max(...reports.map((report) => report.millis))
  const conflicts = reports.reduce((sum, report) => sum + report.conflicts, 0)
  row(
    `${servers} servers, each in ${PROCESSES} processes, ${CALLERS} callers`,
    `${(calls / millis * 1000).toFixed(0)}/s`,
    `${(conflicts / calls).toFixed(2)} conflicts per call`
  )
}

const [clusterFile, servers] = process.argv.slice(2)
const skipReason = whySkipped()
if (servers !== undefined) await Effect.runPromise(worker(clusterFile!, Number(servers)))
else if (skipReason !== undefined) console.log(`FoundationDB is not available: ${skipReason}`)
else {
  const found = findFoundationDb()
  const cluster = found.clusterFile === undefined
    ? await startCluster(found)
    : { clusterFile: found.clusterFile, stop: () => {} }
  await Effect.runPromise(runSingleProcess(cluster.clusterFile))
  for (const count of [1, 4, 16]) await runMultiProcess(cluster.clusterFile, count)
  await Effect.runPromise(
    Effect.scoped(
      Effect.provide(Tenant.remove(["bench"]), FoundationDbBackend.layer({ clusterFile: cluster.clusterFile }))
    )
  )
  cluster.stop()
}
