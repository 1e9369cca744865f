/** A short burst of load after a pause, in which V8 shrinks the heap of an idle process and discards optimized code. */
import { carts } from "../carts/benchmark.ts"
import { jobs } from "../jobs/benchmark.ts"
import type { Benchmark, Case, Contender } from "../support/benchmark.ts"
import { workflows } from "../workflows/benchmark.ts"

/** In so short a round, PostgreSQL's totals would include too much of the polls of the other contenders. */
const withoutDatabaseCosts = (contender: Contender): Contender => ({
  ...contender,
  start: (environment, processes) => contender.start({ ...environment, postmaster: undefined }, processes)
})

const afterPause = (id: string, { cases }: Benchmark): Case => ({
  id,
  title: `${cases[0]!.title}, after a pause`,
  warmUpSeconds: 12,
  contenders: cases[0]!.contenders.map(withoutDatabaseCosts)
})

export const burst: Benchmark = {
  about: "A burst of carts, jobs or workflows after a pause of 25 seconds, beside all of their alternatives",
  packages: [carts, jobs, workflows].flatMap(({ packages }) => packages),
  pauseSeconds: 25,
  defaults: { seconds: 2 },
  cases: [afterPause("carts", carts), afterPause("jobs", jobs), afterPause("workflows", workflows)]
}
