/**
 * What each feature costs through each interface, beside the SQL that a user would write instead. One caller repeats
 * each operation, unless its title names more. The figures are CPU times and counts, so they say something on a busy machine too.
 */
import { type Benchmark, type Case, EFFECT_DGEN, type Round } from "../support/benchmark.ts"
import { buildPackage, startProcesses } from "../support/processes.ts"
import { newSqliteUrl } from "../support/sql.ts"

export interface Settings {
  readonly url: string
  /** The database of the references. */
  readonly referenceUrl: string
  readonly postmaster: number | undefined
  readonly suite: "width" | "shapes" | "reads"
}

/** The cost of one operation. */
export interface Cost {
  /** The CPU time of Node's main thread, of the programs that it ran, and of PostgreSQL. */
  readonly cpuMicros: number
  /** The time for which Node's event loop waited. A poll shows here. */
  readonly waitMicros: number
  /** The time that has passed, divided by the operations of all callers. Only an idle machine gives a useful figure. */
  readonly elapsedMicros: number
  readonly roundTrips: number
  /** The transactions that the library has begun, including repeated attempts. */
  readonly attempts: number
  /** The rows that the library has read. */
  readonly rows: number
}

export interface Gap {
  readonly title: string
  readonly ours: Cost
  readonly reference: Cost
}

export interface WidthRound extends Round {
  readonly gaps: ReadonlyArray<Gap>
}

/** The time limit for filling the store, and for a round beyond its length. */
const STEP_SECONDS = 180

/** The suites of `width` beside its main one. */
const SUBTITLES: Record<string, string> = { shapes: "workflows", rivals: "beside rivals" }

const onEachStore = (suite: Settings["suite"] | "rivals", warmUpSeconds: number) =>
  ["SQLite", "PostgreSQL"].map((title): Case => ({
    id: suite in SUBTITLES ? `${suite}-${title.toLowerCase()}` : title.toLowerCase(),
    title: suite in SUBTITLES ? `${title}, ${SUBTITLES[suite]}` : title,
    warmUpSeconds,
    contenders: [{
      ...EFFECT_DGEN,
      start: async (environment) => {
        if (suite === "width") await buildPackage()
        const newUrl = () => title === "SQLite" ? newSqliteUrl(environment.folder) : environment.url
        const postmaster = title === "SQLite" ? undefined : environment.postmaster
        const settings = { suite, postmaster, referenceUrl: newUrl() }
        const module = import.meta.resolve(suite === "rivals" ? "./rivals.ts" : "./participant.ts")
        const { runAll } = await startProcesses({ ...environment, url: newUrl() }, module, settings)
        await runAll("prepare", undefined, STEP_SECONDS)
        const measure = async (seconds: number): Promise<WidthRound> => {
          const [tally] = await runAll<{ completed: 0; failures: 0; gaps: Array<Gap> }>("run", seconds, STEP_SECONDS)
          return { rate: 0, failures: 0, gaps: tally!.gaps }
        }
        // A failed operation or a wrong answer ends the measured process, so there is nothing left to verify.
        return { warmUp: measure, measure, verify: async () => {} }
      }
    }]
  }))

export const width: Benchmark = {
  about: "The CPU time of each feature through each interface, at two sizes, beside SQL or a rival. Rebuilds dist/",
  packages: ["@dbos-inc/dbos-sdk"],
  cases: [...onEachStore("width", 25), ...onEachStore("shapes", 30), ...onEachStore("rivals", 30)]
}

export const reads: Benchmark = {
  about: "The CPU time of an HTTP view of one number in a large state, beside node:http and SQL",
  packages: [],
  cases: onEachStore("reads", 10)
}
