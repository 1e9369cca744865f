/** The operations that most applications consist of, with what each asks of the store, so that wasted work shows. */
import * as fs from "node:fs"
import * as path from "node:path"
import { type Benchmark, type Case, EFFECT_DGEN, type Environment, type Round } from "../support/benchmark.ts"
import { startDatabaseCosts } from "../support/databaseCosts.ts"
import type { Tally } from "../support/load.ts"
import { startProcesses } from "../support/processes.ts"
import { sum } from "../support/statistics.ts"

export const SERVERS = 2_000
export const CALLERS = 64

export const OPERATIONS = {
  call: "Call",
  remoteCall: "Call without a host",
  cast: "Cast",
  action: "Call with a durable action",
  timer: "Call with a timer",
  transfer: "Transfer"
}

export type Operation = keyof typeof OPERATIONS

/** The transactions that were begun on the store, the keys and ranges that they read, and the writes that they sent. */
export interface Requests {
  readonly attempts: number
  readonly reads: number
  readonly writes: number
}

/** `rate` and the database's costs are those of the transfers, which SQL makes too. */
export interface EverydayRound extends Round {
  /** The requests are those of one operation. */
  readonly operations?: Record<Operation, Requests & Round>
}

/** Starts the hosts, and one further process that has no host. */
const startEffectDgen = async (environment: Environment, hosts: number) => {
  const backlogFile = path.join(environment.folder, `backlog-${hosts}`)
  fs.writeFileSync(backlogFile, "")
  const module = import.meta.resolve("./effectDgen.ts")
  const { runAll, verify } = await startProcesses(environment, module, { backlogFile, hosts }, hosts + 1)
  const takeRequests = () => runAll<Requests & Tally>("takeRequests", undefined, 0)

  const measureOne = async (operation: string, seconds: number): Promise<Requests & Round> => {
    await takeRequests()
    const endDatabaseCosts = await startDatabaseCosts(environment)
    const tallies = await runAll<Tally>("runOperation", { operation, seconds }, seconds)
    const requests = await takeRequests()
    const completed = sum(tallies.map((tally) => tally.completed))
    const mean = (name: keyof Requests) => sum(requests.map((counts) => counts[name])) / completed
    return {
      rate: completed / Math.max(...tallies.map((tally) => tally.seconds)),
      failures: sum(tallies.map((tally) => tally.failures)),
      attempts: mean("attempts"),
      reads: mean("reads"),
      writes: mean("writes"),
      ...await endDatabaseCosts(completed)
    }
  }

  const measure = async (seconds: number): Promise<EverydayRound> => {
    const operations: Record<string, Requests & Round> = {}
    for (const operation of Object.keys(OPERATIONS)) operations[operation] = await measureOne(operation, seconds)
    const { databaseMicros, failures, rate, walBytes } = operations.transfer!
    return { rate, failures, databaseMicros, walBytes, operations }
  }

  return { warmUp: (seconds: number) => measure(seconds / Object.keys(OPERATIONS).length), measure, verify }
}

const startSql = async (environment: Environment, settings: { processes: number; isProcedure: boolean }) => {
  const running = await startProcesses(environment, import.meta.resolve("./sql.ts"), settings, settings.processes)
  // It has only one operation to warm up.
  return { ...running, warmUp: (seconds: number) => running.warmUp(seconds / 4) }
}

const makeCase = (id: string, title: string, processes: number): Case => ({
  id,
  title,
  // The operations share most of their code, and take turns in this time.
  warmUpSeconds: 54,
  contenders: [
    { ...EFFECT_DGEN, start: (environment) => startEffectDgen(environment, processes) },
    {
      id: "prepared",
      title: "SQL, prepared",
      start: (environment) => startSql(environment, { processes, isProcedure: false })
    },
    {
      id: "procedure",
      title: "Stored procedure",
      start: (environment) => startSql(environment, { processes, isProcedure: true })
    }
  ]
})

export const everyday: Benchmark = {
  about: "Calls, casts, durable actions and timers, and transfers beside SQL",
  packages: [],
  defaults: { seconds: 5 },
  cases: [
    makeCase("one", "Everyday transfers, one process", 1),
    makeCase("two", "Everyday transfers, two processes", 2)
  ]
}
