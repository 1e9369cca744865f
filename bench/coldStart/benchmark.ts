/** How long a new process needs until its first call has a reply. It imports the built package, as an application does. */
import type { Benchmark, Round, Running } from "../support/benchmark.ts"
import { closedLoop } from "../support/load.ts"
import { buildPackage, runNode } from "../support/processes.ts"
import { newSqliteUrl } from "../support/sql.ts"
import { median } from "../support/statistics.ts"

/** Each time counts from the start of the process. */
interface Times {
  readonly importedMillis: number
  readonly builtMillis: number
  readonly repliedMillis: number
}

export interface StartRound extends Round, Times {}

const startOn = async (url: string): Promise<Running> => {
  await buildPackage()
  const starts: Array<Times & { readonly stored: number }> = []
  const startRepeatedly = closedLoop(1, async () => {
    const { stdout } = await runNode("--conditions=built", "bench/coldStart/effectDgen.ts", url)
    // The process may have logged something before its result.
    starts.push(JSON.parse(stdout.trimEnd().split("\n").at(-1)!))
  })
  const measure = async (seconds: number): Promise<StartRound> => {
    const tally = await startRepeatedly(seconds)
    if (tally.failures > 0) throw new Error("A start failed")
    const medianOf = (name: keyof Times) => median(starts.slice(-tally.completed).map((times) => times[name]))
    return {
      rate: tally.completed / tally.seconds,
      failures: 0,
      importedMillis: medianOf("importedMillis"),
      builtMillis: medianOf("builtMillis"),
      repliedMillis: medianOf("repliedMillis")
    }
  }
  const verify = async () => {
    const { stored } = starts.at(-1)!
    if (stored !== starts.length) throw new Error(`${starts.length} calls succeeded, but the cart shows ${stored}`)
  }
  return { warmUp: measure, measure, verify }
}

export const coldStart: Benchmark = {
  about: "The time from the start of a process to its first reply. Rebuilds dist/",
  packages: [],
  cases: [{
    id: "host",
    title: "Cold start",
    // The warm-up only creates the store and fills the operating system's file cache.
    warmUpSeconds: 1,
    contenders: [
      { id: "sqlite", title: "SQLite", start: ({ folder }) => startOn(newSqliteUrl(folder)) },
      { id: "postgres", title: "PostgreSQL", start: ({ url }) => startOn(url) }
    ]
  }]
}
