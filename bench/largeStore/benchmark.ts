/** What the removal of old data costs the other work, and what data takes on disk. One process does all the work. */
import type { Benchmark, Contender, Round } from "../support/benchmark.ts"
import { startProcesses } from "../support/processes.ts"
import type { Kind } from "./stores.ts"

export interface Settings {
  readonly folder: string
  readonly isSqlite: boolean
}

export interface Backlog {
  readonly kind: Kind
  readonly count: number
}

export interface CatchUp extends Backlog {
  /** The due jobs that run in a second, in an empty store and beside the backlog. */
  readonly usualRate: number
  readonly rate: number
  readonly timerMillis: number
  readonly rescueMillis: number
  /** The items that are removed in a second while no jobs are due. */
  readonly removalRate: number
  /** What is left of the backlog at the end. If it is 0, the other figures are too good. */
  readonly left: number
}

export interface CatchUpRound extends Round {
  readonly backlogs: ReadonlyArray<CatchUp>
  readonly diskBytes: Record<"servers" | "jobs" | "executions", number>
}

export interface Retention {
  readonly rate: number
  /** The greatest number of stored items in each period of ten seconds, from the second on. */
  readonly mostStored: ReadonlyArray<number>
}

export type RetentionRound = Round & Record<"kept" | "full" | "half", Retention>

const STEADY_KINDS = [
  "keys, new servers",
  "keys, 100 servers",
  "events, new servers",
  "events, 100 servers",
  "history, 100 servers",
  "jobs",
  "executions"
] as const

export type SteadyKind = typeof STEADY_KINDS[number]

export interface SteadyState extends Retention {
  readonly kind: SteadyKind
  /** The rate on a fresh store. `rate` is meant to be half of it, and `mostStored` covers the whole run. */
  readonly capacity: number
}

export interface KindsRound extends Round {
  readonly kinds: ReadonlyArray<SteadyState>
}

/** The size of each kind of backlog. It should outlast the measurement. */
const SIZES = { jobs: 180_000, events: 240_000, records: 45_000, executions: 30_000 }

const DISK_OBJECTS = 10_000

/** Runs a method of `effectDgen.ts`, and returns its figures. */
type Ask = <A>(method: string, argument: object) => Promise<A>

const onEachStore = (warmUp: (ask: Ask) => Promise<unknown>, measure: (ask: Ask) => Promise<Round>) =>
  ["SQLite", "PostgreSQL"].map((title): Contender => ({
    id: title.toLowerCase(),
    title,
    start: async (environment) => {
      const settings: Settings = { folder: environment.folder, isSqlite: title === "SQLite" }
      const { runAll } = await startProcesses(environment, import.meta.resolve("./effectDgen.ts"), settings)
      const ask: Ask = async (method, argument) => (await runAll<any>(method, argument, 60))[0].figures
      return { warmUp: () => warmUp(ask), measure: () => measure(ask), verify: async () => {} }
    }
  }))

const measureCatchUp = async (ask: Ask): Promise<CatchUpRound> => {
  const backlogs: Array<CatchUp> = []
  const usualRate = await ask("usualRate", {})
  for (const [kind, count] of Object.entries(SIZES)) backlogs.push(await ask("catchUp", { kind, count, usualRate }))
  const bytesOf = (kind: Kind) => ask<number>("diskBytes", { kind, count: DISK_OBJECTS })
  const diskBytes = {
    servers: await bytesOf("servers"),
    jobs: await bytesOf("jobs"),
    executions: await bytesOf("executions")
  }
  return { rate: backlogs[0]!.rate, failures: 0, backlogs, diskBytes }
}

const measureRetention = async (ask: Ask): Promise<RetentionRound> => {
  const kept = await ask<Retention>("retention", { periods: 2, removes: false })
  const full = await ask<Retention>("retention", { periods: 4, removes: true })
  const half = await ask<Retention>("retention", { periods: 4, removes: true, maxRate: kept.rate / 2 })
  return { rate: full.rate, failures: 0, kept, full, half }
}

const measureKinds = async (ask: Ask): Promise<KindsRound> => {
  const kinds: Array<SteadyState> = []
  for (const kind of STEADY_KINDS) kinds.push(await ask("steadyState", { kind }))
  return { rate: kinds[0]!.rate, failures: 0, kinds }
}

export const catchUp: Benchmark = {
  about: "Jobs, timers and leases beside a backlog of expired data, and bytes on disk, always in one round",
  packages: [],
  warmsUpOnce: true,
  hasOneRound: true,
  cases: [{
    id: "backlogs",
    title: "Catching up",
    warmUpSeconds: 1,
    contenders: onEachStore((ask) => ask("catchUp", { kind: "jobs", count: 10_000 }), measureCatchUp)
  }]
}

export const retention: Benchmark = {
  about: "Jobs, keys, events, history and executions while a short retention removes them, always in one round",
  packages: [],
  warmsUpOnce: true,
  hasOneRound: true,
  cases: [{
    id: "steady",
    title: "Jobs under retention",
    warmUpSeconds: 1,
    contenders: onEachStore(async () => {}, measureRetention)
  }, {
    id: "kinds",
    title: "Each kind at half of its capacity",
    warmUpSeconds: 1,
    contenders: onEachStore(async () => {}, measureKinds)
  }]
}
