/**
 * Shared benchmark helpers: the data folder, timing, bare SQLite commits as a baseline, and flush statistics for the
 * file under test. All ratios come from one run on one file system.
 */
import { Effect, Layer, Schema } from "effect"
import { DgenServer, MemoryBackend, SqliteBackend, Tenant } from "effect-dgen"
import * as fs from "node:fs"
import * as path from "node:path"
import { DatabaseSync } from "node:sqlite"
import { parseArgs } from "node:util"
import { SqliteFile } from "../../../src/internal/backend/sqlite/database.ts"

/** Target duration of a measurement in milliseconds, regardless of the cost of a flush. */
const MEASURE_MILLIS = 2_000
const MIN_RUNS = 200
const MAX_RUNS = 20_000

export const options = parseArgs({
  options: {
    /** Folder on the file system to measure. */
    folder: { type: "string", default: ".data" },
    /** Additional queue length for `backlog`, such as 1000000. */
    backlog: { type: "string" },
    /** Number of servers for `idle`. */
    servers: { type: "string", default: "10000" },
    /** Number of hosted servers that exist before a host starts. */
    existing: { type: "string", default: "100000" },
    /** Queue length for `clearing`, and the largest queue length for `growth`. */
    messages: { type: "string", default: "1000000" },
    /** Name of the only benchmark to run. */
    only: { type: "string" },
    /**
     * Part to run. For `hosting`: existing, activation, timers or fairness. For `work` and `growth`: text in a row
     * title.
     */
    part: { type: "string" }
  }
}).values

fs.mkdirSync(options.folder, { recursive: true })
export const folder = fs.mkdtempSync(path.join(options.folder, "bench-"))

export class Counter extends DgenServer.Service<Counter>()("Counter", {
  state: Schema.Struct({ count: Schema.Int }),
  messages: {
    Add: DgenServer.call({ payload: { by: Schema.Int }, success: Schema.Int }),
    Value: DgenServer.call({ success: Schema.Int }),
    Note: DgenServer.cast({ payload: { by: Schema.Int } })
  }
}) {}

/** Counts handled notes, so that a benchmark can wait for a consumer's progress. */
export const noteProgress = { count: 0, target: Infinity, reached: () => {} }

export const behaviour = Counter.behaviour({
  init: Effect.succeed({ count: 0 }),
  handlers: {
    Add: ({ by }, state) => DgenServer.reply(state.count + by, { count: state.count + by }),
    Value: (_, state) => DgenServer.reply(state.count, state),
    Note: ({ by }, state) => {
      if (++noteProgress.count === noteProgress.target) noteProgress.reached()
      return DgenServer.noReply({ count: state.count + by })
    }
  }
})

/** Waits until `count` more notes have been handled. */
export const awaitNotes = (count: number): Effect.Effect<void> =>
  Effect.callback((resume) => {
    noteProgress.target = noteProgress.count + count
    // Yield, so that the waiter resumes after the batch's commit.
    noteProgress.reached = () => resume(Effect.yieldNow)
  })

/** Runs an effect `count` times, without the overhead of a `Schedule`. */
export const times = <A, E, R>(count: number, effect: Effect.Effect<A, E, R>): Effect.Effect<void, E, R> =>
  Effect.suspend(() => {
    let done = 0
    return Effect.whileLoop({ while: () => done++ < count, body: () => effect, step: () => {} })
  })

export const concurrently = <A, E, R>(effects: ReadonlyArray<Effect.Effect<A, E, R>>): Effect.Effect<void, E, R> =>
  Effect.all(effects, { concurrency: "unbounded", discard: true })

const flushes = { count: 0, millis: 0 }

const { execute, sync, syncBlocking } = SqliteFile.prototype

/** Adds the time since `start` to the total flush time. */
const recordFlushTime = (start: number, isFlush: boolean) => {
  if (isFlush) flushes.count++
  flushes.millis += performance.now() - start
}

SqliteFile.prototype.execute = function(this: SqliteFile, sql) {
  if (sql !== "COMMIT") return execute.call(this, sql)
  const start = performance.now()
  execute.call(this, sql)
  recordFlushTime(start, !this.defersSync)
}

SqliteFile.prototype.sync = function(this: SqliteFile, done) {
  const start = performance.now()
  sync.call(this, (failure) => {
    recordFlushTime(start, true)
    done(failure)
  })
}

SqliteFile.prototype.syncBlocking = function(this: SqliteFile) {
  const start = performance.now()
  syncBlocking.call(this)
  recordFlushTime(start, true)
}

export interface Measured {
  /** Elapsed time per run. */
  readonly millis: number
  /** CPU time of this process per run. It is more stable than elapsed time on a shared machine. */
  readonly cpuMillis: number
  /** Time per flush, which is mostly the disk sync. */
  readonly flushMillis: number
  /** Number of runs per flush. */
  readonly perFlush: number
}

const cpuSince = (before: NodeJS.CpuUsage): number => {
  const { system, user } = process.cpuUsage(before)
  return (system + user) / 1_000
}

/** Measures an effect that performs `count` runs, and returns the cost per run. */
export const measure = <A, E, R>(count: number, effect: Effect.Effect<A, E, R>): Effect.Effect<Measured, E, R> =>
  Effect.suspend(() => {
    const before = { ...flushes }
    const start = performance.now()
    const cpu = process.cpuUsage()
    return Effect.map(effect, () => {
      const millis = (performance.now() - start) / count
      const cpuMillis = cpuSince(cpu) / count
      const flushed = flushes.count - before.count
      return { millis, cpuMillis, flushMillis: (flushes.millis - before.millis) / flushed, perFlush: count / flushed }
    })
  })

/** Measures sequential three-row commits that use SQLite directly. */
export const bareCommits = (count: number, stateBytes = 8): Measured => {
  const file = path.join(folder, "bare.db")
  const db = new DatabaseSync(file)
  db.exec("PRAGMA journal_mode = WAL; PRAGMA synchronous = FULL")
  db.exec("CREATE TABLE kv (k BLOB PRIMARY KEY, v BLOB NOT NULL) WITHOUT ROWID")
  const set = db.prepare("INSERT INTO kv (k, v) VALUES (?, ?) ON CONFLICT (k) DO UPDATE SET v = excluded.v")
  const [begin, commit] = [db.prepare("BEGIN IMMEDIATE"), db.prepare("COMMIT")]
  const [header, state, version] = [Buffer.alloc(24, 1), Buffer.alloc(26, 2), Buffer.alloc(8, 3)]
  let flushMillis = 0
  const cpu = process.cpuUsage()
  const start = performance.now()
  for (let i = 0; i < count; i++) {
    begin.run()
    set.run(header, Buffer.alloc(22, i % 256))
    set.run(state, Buffer.alloc(stateBytes, i % 256))
    set.run(version, Buffer.alloc(8, i % 256))
    const flush = performance.now()
    commit.run()
    flushMillis += performance.now() - flush
  }
  const millis = performance.now() - start
  const cpuMillis = cpuSince(cpu)
  db.close()
  for (const suffix of ["", "-wal", "-shm"]) fs.rmSync(file + suffix, { force: true })
  return { millis: millis / count, cpuMillis: cpuMillis / count, flushMillis: flushMillis / count, perFlush: 1 }
}

bareCommits(MIN_RUNS)

/** Returns the number of runs of `millis` each that fill one measurement. */
export const runCount = (millis: number): number =>
  Math.min(MAX_RUNS, Math.max(MIN_RUNS, Math.round(MEASURE_MILLIS / millis)))

/** Measures and prints the baseline for all ratios. Each benchmark measures it again, because machine speed varies. */
export const bareCommit = (): Measured => {
  const bare = bareCommits(runCount(bareCommits(MIN_RUNS).millis))
  printRow("bare SQLite commit of the same size", bare, "")
  return bare
}

export const printHeader = (title: string) =>
  console.log(
    `\n${title.padEnd(56)}${
      ["ms", "ratio", "cpu ms", "flush ms", "per flush"].map((name) => name.padStart(14)).join("")
    }`
  )

export const printRow = (name: string, measured: Measured, ratio: string) => {
  const flush = Number.isFinite(measured.perFlush)
    ? [measured.flushMillis.toFixed(4), measured.perFlush.toFixed(1)]
    : ["-", "-"]
  const columns = [measured.millis.toFixed(4), ratio, measured.cpuMillis.toFixed(4), ...flush]
  console.log(name.padEnd(56) + columns.map((column) => column.padStart(14)).join(""))
}

/** Formats throughput as a multiple of sequential bare commits. */
export const formatRateRatio = (bare: Measured, measured: Measured): string =>
  `${(bare.millis / measured.millis).toFixed(2)} x rate`

/** Formats latency as a multiple of a bare commit. */
export const formatTimeRatio = (bare: Measured, measured: Measured): string =>
  `${(measured.millis / bare.millis).toFixed(2)} x bare`

export const store = Tenant.layer(["bench"]).pipe(
  Layer.provide(SqliteBackend.layer({ filename: path.join(folder, "bench.db") }))
)

/** Warms up the JIT compiler with calls on the memory backend. */
export const warmUp = Effect.gen(function*() {
  const server = yield* Counter.start(behaviour, { tuid: ["warm"] })
  const batches = yield* Counter.start(behaviour, { tuid: ["warm", "batches"], consumeK: 10 })
  yield* times(5_000, server.call("Add", { by: 1 }))
  yield* concurrently(Array.from({ length: 64 }, () => times(40, batches.call("Add", { by: 1 }))))
  yield* times(500, batches.cast("Note", { by: 1 }))
}).pipe(Effect.scoped, Effect.provide(Tenant.layer(["warm"]).pipe(Layer.provide(MemoryBackend.layer))))
