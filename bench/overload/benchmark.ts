/** Each round measures the capacity of the carts, then offers more than that, and then less. Each part lasts `--seconds`. */
import { CALLERS, CARTS, REPLICAS } from "../carts/cart.ts"
import { type Benchmark, type Contender, EFFECT_DGEN, type Round } from "../support/benchmark.ts"
import { startProcesses } from "../support/processes.ts"
import { percentile, sum } from "../support/statistics.ts"
import type { OpenTally } from "./effectDgen.ts"

/** The load of each phase, as a multiple of the capacity. */
export const LOADS = [2, 0.7]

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

const start: Contender["start"] = async (environment) => {
  const settings = { carts: CARTS, callers: CALLERS / REPLICAS }
  const carts = await startProcesses(environment, import.meta.resolve("./effectDgen.ts"), settings, REPLICAS)
  const measure = async (seconds: number): Promise<OverloadRound> => {
    const capacity = await carts.measure(seconds)
    const rates = LOADS.flatMap((load) => Array<number>(seconds).fill(load * capacity.rate / REPLICAS))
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

export const overload: Benchmark = {
  about: "The carts at twice their capacity, and their recovery",
  packages: [],
  defaults: { rounds: 1, seconds: 10 },
  cases: [{ id: "spike", title: "Overload", warmUpSeconds: 20, contenders: [{ ...EFFECT_DGEN, start }] }]
}
