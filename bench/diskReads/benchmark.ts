/**
 * Counts the pages that PostgreSQL's commit procedure reads from outside `shared_buffers`. On a store that is larger than
 * memory, each would be a read from disk while the tenant's commit lock is held. The counts do not depend on the speed of
 * the machine. Each case has a temporary server of its own, with so small a cache that a large store is quickly built.
 */
import { startServer } from "../../test/backend/postgres/throwawayServer.ts"
import { type Benchmark, type Case, EFFECT_DGEN, type Round } from "../support/benchmark.ts"
import { startProcesses } from "../support/processes.ts"
import { queryOnce } from "../support/sql.ts"

export const OPERATIONS = {
  cart: "A cart",
  index: "A call that changes an index",
  job: "A job",
  workflow: "A workflow",
  records: "Removal of an idempotency record",
  events: "Removal of an event",
  jobs: "Removal of a job",
  executions: "Removal of an execution"
}

export type Operation = keyof typeof OPERATIONS

export interface Settings {
  readonly url: string
  readonly folder: string
  readonly operation: Operation
}

/** The pages are those of one operation. */
export interface DiskRound extends Round {
  readonly storeBytes: number
  readonly commitPages: number
  /** The pages of the reads, which do not hold the lock. */
  readonly readPages: number
}

/** A removal reads hundreds of rows for one commit, whose pages must still be cached when that commit begins. */
const cacheOf = (operation: Operation) => OPERATIONS[operation].startsWith("Removal") ? "16MB" : "8MB"

/** Autovacuum would evict pages at times that differ from run to run. */
const SETTINGS = [
  "autovacuum=off",
  "shared_preload_libraries=pg_stat_statements",
  "pg_stat_statements.track=all"
]

/** The commit procedure checks speculative reads before it takes the lock, so that statement counts among the reads. */
const PAGES = `SELECT
  sum(shared_blks_read) FILTER (WHERE toplevel AND query LIKE 'CALL %.commit(%')::float8 AS commits,
  sum(shared_blks_read) FILTER (WHERE toplevel AND query LIKE '%.read(%')::float8 AS reads,
  coalesce(sum(shared_blks_read) FILTER (WHERE query LIKE '%unnest(a_speculative_requests)%'), 0)::float8 AS checks
  FROM pg_stat_statements`

const STORE_SIZE = "SELECT pg_total_relation_size('effect_dgen.data')::float8 AS bytes"

/** The time limit for building a store, and for measuring it. */
const STEP_SECONDS = 1_200

const makeCase = (operation: Operation): Case => ({
  id: operation,
  title: OPERATIONS[operation],
  warmUpSeconds: 0,
  contenders: [{
    ...EFFECT_DGEN,
    start: async (environment) => {
      const { folder } = environment
      const { stop, url } = await startServer([...SETTINGS, `shared_buffers=${cacheOf(operation)}`])
      environment.cleanUp.defer(stop)
      await queryOnce(url, "CREATE EXTENSION pg_stat_statements")
      const module = import.meta.resolve("./effectDgen.ts")
      const { runAll } = await startProcesses({ ...environment, url }, module, { folder, operation })
      const measure = async (): Promise<DiskRound> => {
        await queryOnce(url, "VACUUM ANALYZE")
        const { bytes } = await queryOnce(url, STORE_SIZE)
        await queryOnce(url, "SELECT pg_stat_statements_reset()")
        const { completed } = (await runAll("operate", undefined, STEP_SECONDS))[0]!
        const { checks, commits, reads } = await queryOnce(url, PAGES)
        if (commits === null || reads === null) throw new Error("pg_stat_statements shows no commit or no read")
        const pages = { commitPages: (commits - checks) / completed, readPages: (reads + checks) / completed }
        return { rate: 0, failures: 0, storeBytes: bytes, ...pages }
      }
      // A failed operation ends the measured process, so there is nothing left to verify.
      return { warmUp: () => runAll("fill", undefined, STEP_SECONDS), measure, verify: async () => {} }
    }
  }]
})

export const diskReads: Benchmark = {
  about: "The pages that a commit reads from outside a small shared_buffers, always in one round",
  packages: [],
  hasOneRound: true,
  cases: (Object.keys(OPERATIONS) as Array<Operation>).map(makeCase)
}
