/** What a benchmark consists of. Each is exported by a `benchmark.ts`, which imports no measured library. */

/** The result of one round. A benchmark can add figures of its own. */
export interface Round {
  /** Completed operations per second. */
  readonly rate: number
  readonly failures: number
  readonly p99Millis?: number | undefined
  /** The CPU time of the whole machine for one operation. */
  readonly cpuMicros?: number | undefined
  /** The CPU time of all of PostgreSQL's processes for one operation. */
  readonly databaseMicros?: number | undefined
  /** The bytes that PostgreSQL has added to its write-ahead log for one operation. */
  readonly walBytes?: number | undefined
  /** The writes that were sent to the store for one operation. */
  readonly writes?: number | undefined
}

/** A system that is ready to be measured. */
export interface Running {
  readonly warmUp: (seconds: number) => Promise<unknown>
  readonly measure: (seconds: number) => Promise<Round>
  /** Throws unless the store holds the work that was counted. */
  readonly verify: () => Promise<void>
}

export interface Environment {
  /** An empty PostgreSQL database. */
  readonly url: string
  /** The id of the main process of that database's server, if it is a temporary one and the contender's store. */
  readonly postmaster: number | undefined
  /** A temporary folder on the measured disk. */
  readonly folder: string
  /** The environment variables that slow down the disk of a system with its own storage. */
  readonly variables: NodeJS.ProcessEnv
  /** Is disposed of when the case ends or the contender fails. */
  readonly cleanUp: AsyncDisposableStack
}

export interface Contender {
  /** Selects it on the command line. */
  readonly id: string
  readonly title: string
  /** Returns the name and version of an installed program that it needs. Throws if the program is missing. */
  readonly describeProgram?: () => string
  /** `processes` is the value of `--processes`. */
  readonly start: (environment: Environment, processes: number) => Promise<Running>
}

export type Delays = Record<"slowSyncMillis" | "delayMillis", number>

/** One workload, on which the contenders take turns. */
export interface Case {
  /** Selects it on the command line. */
  readonly id: string
  readonly title: string
  /** Default: `WARM_UP_SECONDS`. */
  readonly warmUpSeconds?: number
  /** Its own delays, in a benchmark with `hasSeparateCases`. They replace those of the command line. */
  readonly fixedOptions?: Delays | undefined
  readonly contenders: ReadonlyArray<Contender>
}

export interface Benchmark {
  readonly about: string
  /** The packages of `bench/package.json` that it needs. */
  readonly packages: ReadonlyArray<string>
  /** Whether its contenders follow `--processes`. */
  readonly takesProcesses?: boolean
  /** The delays that are part of its definition. They replace those of the command line. */
  readonly fixedOptions?: Delays | undefined
  /** Whether each case is a run of its own, which has its own server and can be published alone. */
  readonly hasSeparateCases?: boolean
  /** Whether it can be measured only once for each start of a contender. */
  readonly hasOneRound?: boolean
  /** Whether no warm-up precedes each round, because the warm-up fills the store, or the turns are short. */
  readonly warmsUpOnce?: boolean
  /**
   * The least time for which a contender is idle before each round, in place of a new warm-up. The contenders of all
   * cases then take turns together, so that they share their pauses.
   */
  readonly pauseSeconds?: number
  /** Its own defaults for options of the command line. */
  readonly defaults?: Partial<Record<"rounds" | "seconds", number>>
  readonly cases: ReadonlyArray<Case>
}

/** The rounds of one contender in one case. A row with an error has none. */
export interface Row<R extends Round = Round> {
  readonly contender: string
  readonly warmUpSeconds?: number
  readonly rounds: ReadonlyArray<R>
  readonly error?: string
}

export interface CaseResult<R extends Round = Round> {
  readonly title: string
  /** The machine's load average in the minute before the last round ended. It includes the benchmark's own load. */
  readonly load?: number
  readonly rows: ReadonlyArray<Row<R>>
}

/** The content of a file in `bench/results`. */
export interface Results<R extends Round = Round> {
  readonly commit: string
  readonly date: string
  readonly machine: string
  readonly packages: ReadonlyArray<string>
  readonly rounds: number
  readonly seconds: number
  readonly cases: ReadonlyArray<CaseResult<R>>
}

/** The content of the files of `fastPaths` and `rules`: the latest runs of each case, by its id, the newest last. */
export type Runs<Run> = Record<string, ReadonlyArray<Run>>

/** V8 needs about this long to optimize the path of a call. */
export const WARM_UP_SECONDS = 30

/** While a contender waits for its turn, V8 discards much of its optimized code. So it warms up again before each round. */
export const REWARM_SECONDS = 8

export const EFFECT_DGEN = { id: "dgen", title: "effect-dgen" }

/** The size of a competitor's connection pools, over all of its processes. */
export const CONNECTIONS = 20
