/** Each round measures the capacity of the carts, then offers more than that, and then less. Each part lasts `--seconds`. */
import { CALLERS, CARTS, REPLICAS } from "../carts/cart.ts"
import { type Benchmark, EFFECT_DGEN, type Environment, type Round, type Running } from "../support/benchmark.ts"
import { startProcesses } from "../support/processes.ts"
import { newSqliteUrl } from "../support/sql.ts"
import { percentile, sum } from "../support/statistics.ts"
import type { OpenTally } from "./effectDgen.ts"

/** The load of each phase, as a multiple of the capacity. */
export const LOADS = [2, 0.7]

/** The time for which a caller computes after each call, in the case `render`. */
const RENDER_MILLIS = 5

/** The first three are calls per second. */
export interface Period {
  readonly offered: number
  readonly answered: number
  readonly rejected: number
  readonly p50Millis: number | undefined
  readonly p99Millis: number | undefined
}

/** Its `rate` is the capacity. */
export interface OverloadRound extends Round {
  readonly phases: ReadonlyArray<Period>
  readonly eachSecond: ReadonlyArray<Period>
}

const summarize = (tallies: ReadonlyArray<OpenTally>, from: number, length: number): Period => {
  const seconds = tallies.flatMap(({ timeline }) => timeline.slice(from, from + length))
  const latencies = seconds.flatMap((second) => second.latencies)
  return {
    offered: sum(seconds.map((second) => second.offered)) / length,
    answered: sum(seconds.map((second) => second.answered)) / length,
    rejected: sum(seconds.map((second) => second.rejected)) / length,
    p50Millis: percentile(latencies, 0.5),
    p99Millis: percentile(latencies, 0.99)
  }
}

const start = async (environment: Environment, processes: number, renderMillis?: number): Promise<Running> => {
  const settings = { carts: CARTS, callers: CALLERS / processes, renderMillis }
  const carts = await startProcesses(environment, import.meta.resolve("./effectDgen.ts"), settings, processes)
  const measure = async (seconds: number): Promise<OverloadRound> => {
    const capacity = await carts.measure(seconds)
    const rates = LOADS.flatMap((load) => Array<number>(seconds).fill(load * capacity.rate / processes))
    process.stderr.write("spike and recovery, after a capacity of ")
    const tallies = await carts.runAll<OpenTally>("openLoop", rates, rates.length)
    return {
      ...capacity,
      failures: capacity.failures + sum(tallies.map((tally) => tally.failures)),
      phases: LOADS.map((_, phase) => summarize(tallies, phase * seconds, seconds)),
      eachSecond: rates.map((_, second) => summarize(tallies, second, 1))
    }
  }
  return { ...carts, measure }
}

/** The calls themselves stay fast on SQLite, so only the callers' work shows the overload. */
const startRendering = (environment: Environment): Promise<Running> =>
  start({ ...environment, url: newSqliteUrl(environment.folder), postmaster: undefined }, 1, RENDER_MILLIS)

export const overload: Benchmark = {
  about: "The carts at twice their capacity, and their recovery",
  packages: [],
  defaults: { rounds: 1, seconds: 10 },
  cases: [{
    id: "spike",
    title: "Overload",
    warmUpSeconds: 20,
    contenders: [{ ...EFFECT_DGEN, start: (environment) => start(environment, REPLICAS) }]
  }, {
    id: "render",
    title: `Overload on SQLite, with ${RENDER_MILLIS} ms of work after each call`,
    warmUpSeconds: 10,
    contenders: [{ ...EFFECT_DGEN, start: startRendering }]
  }]
}
