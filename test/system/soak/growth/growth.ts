/**
 * The growth soak. Two replicas run a mixed load at a fixed rate on a PostgreSQL server of their own. During the middle
 * third of the run, another session holds a snapshot, as `pg_dump` does. At the end, every acknowledged call and each of
 * its follow-ups must have been applied once, and the store must be consistent.
 */
import { Effect, Schedule } from "effect"
import { type ChildProcess, fork } from "node:child_process"
import * as path from "node:path"
import { Client } from "pg"
import { scopedServer, type Server, startServer } from "../../../backend/postgres/throwawayServer.ts"
import type { Request, Status } from "./replica.ts"
import { findDamage, layerStore, readTotals } from "./workload.ts"

const REPLICAS = 2

/** The application name of the session that holds the snapshot. */
const SNAPSHOT_HOLDER = "snapshot holder"

export interface Options {
  readonly seconds: number
  /** A multiple of three. */
  readonly sampleCount: number
  readonly callsPerSecond: number
  /** The folder for the server's data. Default: that of other tests. */
  readonly folder?: string
  readonly progress?: (sample: Sample) => void
}

/** The figures at the end of one interval. */
export interface Sample {
  readonly seconds: number
  /** Whether the server reports that the other session holds a snapshot. */
  readonly isSnapshotHeld: boolean
  /** Acknowledged calls in the interval. */
  readonly calls: number
  /** The store's tables, with their indexes. */
  readonly tableMegabytes: number
  /** The buffers that all statements touched in the interval, including those of background work, per call. */
  readonly buffersPerCall: number
  /** The same for the commit statements alone, per statement. */
  readonly buffersPerCommit: number
  /** The larger heap of the replicas. */
  readonly heapMegabytes: number
}

const startReplica = (url: string, replica: number, callsPerSecond: number) =>
  Effect.acquireRelease(
    Effect.sync(() =>
      fork(path.join(import.meta.dirname, "replica.ts"), [url, `${replica}`, `${callsPerSecond / REPLICAS}`], {
        execArgv: ["--conditions=effect-dgen-source", "--expose-gc"]
      })
    ),
    (child) => Effect.sync(() => child.kill("SIGKILL"))
  ).pipe(Effect.tap((child) => nextStatus(child)))

const nextStatus = (child: ChildProcess, request?: Request) =>
  Effect.callback<Status>((resume) => {
    const onExit = () => resume(Effect.die(new Error(`a replica exited with ${child.exitCode ?? child.signalCode}`)))
    if (!child.connected) return onExit()
    child.once("exit", onExit).once("message", (status: Status) => {
      child.off("exit", onExit)
      resume(Effect.succeed(status))
    })
    if (request !== undefined) child.send(request)
  })

const sum = (statuses: ReadonlyArray<Status>, field: "calls" | "followUps") =>
  statuses.reduce((total, status) => total + status[field], 0)

/** Reads the statistics since the previous call. */
const takeStatistics = (server: Server) =>
  Effect.promise(async () => {
    const isCommit = `query LIKE 'CALL %.commit(%'`
    const [row] = await server.run(`
      SELECT (SELECT sum(pg_total_relation_size(relid)) FROM pg_stat_user_tables WHERE schemaname = 'effect_dgen') AS bytes,
        sum(buffers) AS buffers, sum(buffers) FILTER (WHERE ${isCommit}) / sum(calls) FILTER (WHERE ${isCommit}) AS per_commit
      FROM (SELECT *, shared_blks_hit + shared_blks_read AS buffers FROM pg_stat_statements WHERE query NOT LIKE '%pg_stat%') s`)
    await server.run("SELECT pg_stat_statements_reset()")
    return { bytes: Number(row.bytes), buffers: Number(row.buffers), perCommit: Number(row.per_commit) }
  })

const holdSnapshot = (url: string) =>
  Effect.acquireRelease(
    Effect.promise(async () => {
      const client = new Client({ connectionString: url, application_name: SNAPSHOT_HOLDER })
      await client.connect()
      await client.query("BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY; SELECT FROM pg_class LIMIT 1")
      return client
    }),
    // The session can outlive its connection briefly, so the snapshot is released first.
    (client) => Effect.promise(() => client.query("ROLLBACK").finally(() => client.end()))
  )

const hasHeldSnapshot = (server: Server) =>
  Effect.promise(async () => {
    const rows = await server.run(
      `SELECT FROM pg_stat_activity WHERE application_name = '${SNAPSHOT_HOLDER}' AND backend_xmin IS NOT NULL`
    )
    return rows.length > 0
  })

/** Waits for the outstanding follow-ups, and returns the violated invariants. */
const check = Effect.fnUntraced(function*(statuses: ReadonlyArray<Status>) {
  const [calls, followUps] = [sum(statuses, "calls"), sum(statuses, "followUps")]
  const stored = yield* Effect.repeat(readTotals, {
    schedule: Schedule.spaced("500 millis"),
    times: 120,
    until: (totals) => totals.followUps >= followUps
  })
  return [
    ...statuses.flatMap(({ failures }) => failures),
    ...calls > 0 ? [] : ["no call was acknowledged, so the run tested nothing"],
    ...stored.calls === calls ? [] : [`${calls} calls were acknowledged, and ${stored.calls} applied`],
    ...stored.followUps === followUps ? [] : [`${followUps} follow-ups were due, and ${stored.followUps} applied`],
    ...(yield* findDamage).map((finding) => JSON.stringify(finding))
  ]
})

export const growthSoak = Effect.fnUntraced(
  function*({ callsPerSecond, folder, progress, sampleCount, seconds }: Options) {
    const server = yield* scopedServer(() => startServer(["shared_preload_libraries=pg_stat_statements"], folder))
    yield* Effect.promise(() => server.run("CREATE EXTENSION pg_stat_statements"))
    const replicas = yield* Effect.forEach(Array(REPLICAS).keys(), (n) => startReplica(server.url, n, callsPerSecond))
    const ask = (request: Request) => Effect.forEach(replicas, (child) => nextStatus(child, request))
    let previousCalls = sum(yield* ask("sample"), "calls")
    yield* takeStatistics(server)
    const startedAt = performance.now()
    const samples: Array<Sample> = []
    const runThird = Effect.fnUntraced(function*(shouldHoldSnapshot: boolean) {
      if (shouldHoldSnapshot) yield* holdSnapshot(server.url)
      for (let n = 0; n < sampleCount / 3; n++) {
        const dueSeconds = (samples.length + 1) * seconds / sampleCount
        yield* Effect.sleep(Math.max(0, startedAt + dueSeconds * 1_000 - performance.now()))
        const [statuses, { buffers, bytes, perCommit }] = yield* Effect.all([ask("sample"), takeStatistics(server)])
        const calls = sum(statuses, "calls") - previousCalls
        previousCalls += calls
        samples.push({
          seconds: dueSeconds,
          isSnapshotHeld: yield* hasHeldSnapshot(server),
          calls,
          tableMegabytes: bytes / 1e6,
          buffersPerCall: buffers / Math.max(1, calls),
          buffersPerCommit: perCommit,
          heapMegabytes: Math.max(...statuses.map(({ heapBytes }) => heapBytes)) / 1e6
        })
        progress?.(samples.at(-1)!)
      }
    }, Effect.scoped)
    yield* Effect.forEach([false, true, false], runThird)
    const problems = yield* Effect.provide(check(yield* ask("stop")), layerStore(server.url))
    return { samples, problems }
  },
  Effect.scoped
)
