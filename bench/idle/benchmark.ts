/**
 * What processes without work cost in a minute. All deployments idle at the same time. Each has a temporary PostgreSQL
 * server of its own, because the WAL and the transaction ids belong to a whole server.
 */
import { setTimeout as sleep } from "node:timers/promises"
import { startServer } from "../../test/backend/postgres/throwawayServer.ts"
import { type Benchmark, type Contender, EFFECT_DGEN, type Environment, type Round } from "../support/benchmark.ts"
import { readCpuMillis } from "../support/databaseCosts.ts"
import { readPostmaster } from "../support/postgres.ts"
import { startProcesses } from "../support/processes.ts"
import { queryOnce } from "../support/sql.ts"
import { sum } from "../support/statistics.ts"

interface Deployment {
  readonly processes: number
  /** The hosts' `heartbeatTimeout`. */
  readonly timeoutSeconds: number
}

const DEPLOYMENTS: ReadonlyArray<Deployment> = [
  ...[1, 2, 4].map((processes) => ({ processes, timeoutSeconds: 2 })),
  ...[2, 4].map((processes) => ({ processes, timeoutSeconds: 10 }))
]

/** The totals of all processes of a deployment. */
export type Costs = Partial<Record<"queries" | "commits" | "walBytes" | "nodeMillis" | "postgresMillis", number>>

export interface IdleRound extends Round {
  readonly deployments: ReadonlyArray<Deployment & Costs>
}

/** Autovacuum's first visit to a new server would fall into the minute of some deployments, and not of others. */
const SETTINGS = ["shared_preload_libraries=pg_stat_statements", "autovacuum=off"]

/** Only a transaction that writes takes an id. */
const COUNTERS = `SELECT
  (SELECT sum(calls)::float8 FROM pg_stat_statements WHERE query NOT LIKE '%pg_stat_statements%') AS queries,
  pg_snapshot_xmax(pg_current_snapshot())::text::float8 AS commits,
  (pg_current_wal_insert_lsn() - '0/0')::float8 AS "walBytes",
  ARRAY(SELECT pid FROM pg_stat_activity WHERE pid <> pg_backend_pid()) AS pids`

const startDeployment = async (environment: Environment, deployment: Deployment) => {
  const server = await startServer(SETTINGS, environment.folder)
  environment.cleanUp.defer(server.stop)
  const { url } = server
  const postmaster = readPostmaster(server)
  const module = import.meta.resolve("./effectDgen.ts")
  const { runAll, verify } = await startProcesses({ ...environment, url }, module, deployment, deployment.processes)
  await runAll("callOnce", undefined, 0)
  await queryOnce(url, "CREATE EXTENSION pg_stat_statements")

  const readTotals = async (): Promise<Record<string, number>> => {
    const { pids, ...counters } = await queryOnce(url, COUNTERS)
    const usages = await runAll<{ completed: 0; failures: 0; cpuMillis: number }>("readCpu", undefined, 0)
    return {
      ...counters,
      nodeMillis: sum(usages.map((usage) => usage.cpuMillis)),
      ...process.platform === "linux" && { postgresMillis: sum([...pids, postmaster].map(readCpuMillis)) }
    }
  }
  const measure = async (seconds: number): Promise<Deployment & Costs> => {
    const [before] = await Promise.all([readTotals(), sleep(1_000 * seconds)])
    const costs = Object.entries(await readTotals()).map(([name, total]) => [name, total - before[name]!])
    return { ...deployment, ...Object.fromEntries(costs) }
  }
  return { measure, verify }
}

const start: Contender["start"] = async (environment) => {
  const running: Array<Awaited<ReturnType<typeof startDeployment>>> = []
  for (const deployment of DEPLOYMENTS) running.push(await startDeployment(environment, deployment))
  return {
    warmUp: (seconds) => sleep(1_000 * seconds),
    measure: async (seconds): Promise<IdleRound> => ({
      rate: 0,
      failures: 0,
      deployments: await Promise.all(running.map(({ measure }) => measure(seconds)))
    }),
    verify: async () => {
      await Promise.all(running.map(({ verify }) => verify()))
    }
  }
}

export const idle: Benchmark = {
  about: "What idle processes cost, always on temporary PostgreSQL servers",
  packages: [],
  defaults: { rounds: 1, seconds: 60 },
  cases: [{ id: "minute", title: "An idle minute", warmUpSeconds: 15, contenders: [{ ...EFFECT_DGEN, start }] }]
}
