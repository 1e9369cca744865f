/** Measures the throughput of job queues in jobs per second, and compares the queues within one run. */
import { median } from "../../support/median.ts"
import type { Contender, Queue } from "./contenders.ts"

const ROUNDS = 9
/**
 * Warm-up time per library and scenario, in milliseconds. It excludes the effects of a new file and of JIT compilation.
 */
const WARM_MILLIS = 4_000
const TEXT = "x".repeat(200)

/** Counter that gives every job a unique id. */
let added = 0

/** Adds `count` jobs with `inFlight` concurrent requests. */
const addAll = async (queue: Queue, count: number, inFlight: number) => {
  let remaining = count
  const adder = async () => {
    while (remaining-- > 0) await queue.add({ n: added++, text: TEXT })
  }
  await Promise.all(Array.from({ length: inFlight }, adder))
}

/** Times `run`, which performs `count` operations, and returns operations per second. */
const rate = async (count: number, run: () => Promise<void>) => {
  const start = performance.now()
  await run()
  return count / (performance.now() - start) * 1_000
}

const untilFinished = async (queue: Queue, count: number) => {
  while (await queue.finished() < count) await new Promise((resolve) => setTimeout(resolve, 2))
}

/**
 * One table row. Each round adds `jobs` jobs, `inFlight` at a time, and waits for them to finish if `workers` is set.
 */
interface Scenario {
  readonly title: string
  readonly jobs: number
  readonly inFlight: number
  readonly workers?: number
}

const scenarios: ReadonlyArray<Scenario> = [
  { title: "add, sequential", jobs: 1_500, inFlight: 1 },
  { title: "add, 16 in flight", jobs: 6_000, inFlight: 16 },
  { title: "add and finish, 1 worker", jobs: 2_000, inFlight: 16, workers: 1 },
  { title: "add and finish, 16 workers", jobs: 6_000, inFlight: 16, workers: 16 }
]

/** Warms up a queue. Returns a function that runs one round and returns its rate. */
const warmUp = async (queue: Queue, { inFlight, jobs, workers }: Scenario) => {
  let total = 0
  const round = () =>
    rate(jobs, async () => {
      await addAll(queue, jobs, inFlight)
      if (workers !== undefined) await untilFinished(queue, total += jobs)
    })
  if (workers !== undefined) await queue.work(workers)
  for (const end = performance.now() + WARM_MILLIS; performance.now() < end;) await round()
  return round
}

/**
 * Returns the median rate of each contender. Rounds alternate, so that temporary load affects all contenders equally.
 */
const medianRates = async (contenders: ReadonlyArray<Contender>, scenario: Scenario) => {
  const queues: Array<Queue> = []
  try {
    const running = []
    for (const { name, open } of contenders) {
      queues.push(await open())
      running.push({ name, round: await warmUp(queues.at(-1)!, scenario), rates: [] as Array<number> })
    }
    for (let i = 0; i < ROUNDS; i++) for (const { rates, round } of running) rates.push(await round())
    return new Map(running.map(({ name, rates }) => [name, median(rates)]))
  } finally {
    for (const queue of queues) await queue.close()
  }
}

/** Measures the scenarios whose title contains `only`, then stops the contenders. */
export const jobRates = async (contenders: ReadonlyArray<Contender>, only = ""): Promise<Rates> => {
  const results = new Map<string, ReadonlyMap<string, number>>()
  try {
    for (const scenario of scenarios) {
      if (scenario.title.includes(only)) results.set(scenario.title, await medianRates(contenders, scenario))
    }
  } finally {
    for (const contender of contenders) await contender.stop()
  }
  return results
}

/** Rates by scenario title and contender name. */
export type Rates = ReadonlyMap<string, ReadonlyMap<string, number>>

/** Prints a table of rates, with the ratio of the first contender to the best of the others. */
export const printRates = (
  unit: string,
  contenders: ReadonlyArray<Pick<Contender, "name" | "note">>,
  results: Rates
) => {
  const names = contenders.map(({ name }) => name)
  const line = (title: string, columns: ReadonlyArray<string>) =>
    console.log(title.padEnd(30) + columns.map((column) => column.padStart(16)).join(""))
  for (const { name, note } of contenders) console.log(`${name}: ${note}`)
  line(unit, [...names, "ratio"])
  for (const [title, rates] of results) {
    const best = Math.max(...names.slice(1).map((other) => rates.get(other) ?? 0))
    const ratio = best > 0 ? `${(rates.get(names[0]!)! / best).toFixed(2)} x best` : ""
    line(title, [...names.map((name) => rates.get(name)?.toFixed(0) ?? "-"), ratio])
  }
}

/** Measures the contenders and prints the results. */
export const compare = async (contenders: ReadonlyArray<Contender>, only = "") =>
  printRates("jobs per second", contenders, await jobRates(contenders, only))
