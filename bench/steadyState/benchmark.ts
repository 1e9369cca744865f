/**
 * The carts, while their idempotency keys and events expire as fast as they are added.
 *
 * A contender must not catch up with its deletions during the turn of another. Each round therefore starts without
 * expired rows, fills the store, is measured while the rows cannot grow (`load.ts`), and waits for the last deletions.
 */
import { setTimeout as sleep } from "node:timers/promises"
import { CALLERS, CARTS, REPLICAS } from "../carts/cart.ts"
import { type Benchmark, type Contender, EFFECT_DGEN, type Round } from "../support/benchmark.ts"
import { startProcesses } from "../support/processes.ts"
import { queryOnce } from "../support/sql.ts"
import { sum } from "../support/statistics.ts"
import { RETENTION_SECONDS } from "./load.ts"

export interface SteadyRound extends Round {
  /** The rows of all tables before and after the load, and at the start and the end of its measured part. */
  readonly rows: Record<"before" | "start" | "end" | "after", number>
}

/** Long enough for the first rows to expire, and for their deletion to reach its usual delay. */
const FILL_SECONDS = 3 * RETENTION_SECONDS

/** A store without load still rewrites a few rows, such as its heartbeats. */
const IDLE_ROWS = 100

/** The share of a round's additional rows that may remain after it, such as a log of the latest commits. */
const MAX_REMAINING_SHARE = 0.1

const COUNT_ROWS = `SELECT sum((xpath('//count/text()',
  query_to_xml(format('SELECT count(*) FROM %s', relid::regclass), false, true, '')))[1]::text::int)::int AS rows
  FROM pg_stat_user_tables`

const countRows = async (url: string): Promise<number> => (await queryOnce(url, COUNT_ROWS)).rows

/** Waits until everything has expired and the deletions have ended. Returns the rows that remain. */
const awaitDeletions = async (url: string): Promise<number> => {
  await sleep(1_000 * RETENTION_SECONDS)
  for (let previous = Infinity;;) {
    const rows = await countRows(url)
    if (previous - rows < IDLE_ROWS) return rows
    previous = rows
    await sleep(1_000 * RETENTION_SECONDS)
  }
}

const start = (file: string): Contender["start"] => async (environment) => {
  const { url } = environment
  const settings = { carts: CARTS, callers: CALLERS / REPLICAS }
  const { measure, runAll, verify } = await startProcesses(environment, import.meta.resolve(file), settings, REPLICAS)
  await runAll("createCarts", undefined, 60)
  return {
    warmUp: (seconds) => runAll("fill", seconds, seconds).then(() => awaitDeletions(url)),
    measure: async (seconds): Promise<SteadyRound> => {
      const before = await countRows(url)
      const fills = await runAll("fill", FILL_SECONDS, FILL_SECONDS)
      const [start, round] = await Promise.all([countRows(url), measure(seconds)])
      const rows = { before, start, end: await countRows(url), after: await awaitDeletions(url) }
      if (rows.after - before > MAX_REMAINING_SHARE * (start - before)) {
        throw new Error(`Expired rows were not deleted: ${JSON.stringify(rows)}`)
      }
      return { ...round, rows, failures: sum([round, ...fills].map(({ failures }) => failures)) }
    },
    verify
  }
}

export const steadyState: Benchmark = {
  about: "The carts beside SQL, while keys and events expire as fast as they are added",
  packages: [],
  warmsUpOnce: true,
  defaults: { rounds: 1, seconds: 15 },
  cases: [{
    id: "many",
    title: "10,000 carts in their steady state",
    warmUpSeconds: 10,
    contenders: [
      { ...EFFECT_DGEN, start: start("./effectDgen.ts") },
      { id: "prepared", title: "SQL, prepared", start: start("./sql.ts") }
    ]
  }]
}
