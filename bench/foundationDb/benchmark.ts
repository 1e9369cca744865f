/** The carts and the single jobs of one process on FoundationDB, beside the same on PostgreSQL. */
import { execFileSync } from "node:child_process"
import { findFoundationDb } from "../../scripts/foundationDb.mjs"
import { startCluster, whyNoOwnCluster } from "../../test/backend/foundationdb/throwawayCluster.ts"
import { CALLERS, CARTS } from "../carts/cart.ts"
import { SINGLE } from "../jobs/queue.ts"
import { type Benchmark, type Case, type Environment, type Round, WARM_UP_SECONDS } from "../support/benchmark.ts"
import { startProcesses } from "../support/processes.ts"
import type { TimedTally } from "./timed.ts"

export interface StoreRound extends Round {
  /** The CPU time of the Node process for one operation. It includes the thread of FoundationDB's client library. */
  readonly nodeMicros: number
}

const describeFoundationDb = (): string => {
  const why = whyNoOwnCluster()
  if (why !== undefined) throw new Error(`The benchmark cannot start FoundationDB: ${why}`)
  const text = execFileSync(findFoundationDb().fdbserver!, ["--version"], { encoding: "utf8" })
  return `fdbserver@${/\d+\.\d+\.\d+/.exec(text)?.[0]}`
}

const withCluster = async (environment: Environment): Promise<Environment> => {
  const { clusterFile } = environment.cleanUp.adopt(await startCluster(), ({ stop }) => stop())
  return { ...environment, postmaster: undefined, url: `foundationdb:${clusterFile}` }
}

const makeCase = (id: string, title: string, file: string, settings: object): Case => {
  const start = async (environment: Environment) => {
    const timed = import.meta.resolve("./timed.ts")
    const module = import.meta.resolve(file)
    const { runAll, verify, warmUp } = await startProcesses(environment, timed, { ...settings, module })
    const measure = async (seconds: number): Promise<StoreRound> => {
      const { completed, cpuMicros, failures, ...tally } = (await runAll<TimedTally>("run", seconds, seconds))[0]!
      if (completed === 0) throw new Error("No operation succeeded")
      return { rate: completed / tally.seconds, failures, nodeMicros: cpuMicros / completed }
    }
    return { warmUp, measure, verify }
  }
  return {
    id,
    title,
    warmUpSeconds: WARM_UP_SECONDS,
    contenders: [
      {
        id: "foundationdb",
        title: "FoundationDB",
        describeProgram: describeFoundationDb,
        start: async (environment) => start(await withCluster(environment))
      },
      { id: "postgres", title: "PostgreSQL", start }
    ]
  }
}

export const foundationDb: Benchmark = {
  about: "Node's CPU time for a cart and a job on FoundationDB, beside PostgreSQL",
  packages: [],
  cases: [
    makeCase("carts", "A cart", "../carts/effectDgen.ts", { carts: CARTS, callers: CALLERS }),
    makeCase("jobs", "A job, one by one", "../jobs/effectDgen.ts", { ...SINGLE, processes: 1 })
  ]
}
