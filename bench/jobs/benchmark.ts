/** One process adds empty jobs and runs them. A job counts once it is finished in the database. */
import { type Benchmark, type Contender, EFFECT_DGEN } from "../support/benchmark.ts"
import { startProcesses } from "../support/processes.ts"
import type { Settings } from "./queue.ts"

const contenders = (settings: Omit<Settings, "url">): Array<Contender> => {
  const start = (file: string): Contender["start"] => (environment) =>
    startProcesses(environment, import.meta.resolve(file), settings)
  return [
    { ...EFFECT_DGEN, start: start("./effectDgen.ts") },
    { id: "graphile", title: "Graphile Worker", start: start("./graphileWorker.ts") },
    { id: "pg-boss", title: "pg-boss", start: start("./pgBoss.ts") }
  ]
}

export const jobs: Benchmark = {
  about: "Jobs, beside Graphile Worker and pg-boss, with and without batching",
  packages: ["graphile-worker", "pg-boss"],
  cases: [
    {
      id: "single",
      title: "Jobs, one by one",
      warmUpSeconds: 5,
      contenders: contenders({ batchSize: 1, concurrency: 16, maxBacklog: 500 })
    },
    {
      id: "batched",
      title: "Jobs, in batches",
      warmUpSeconds: 4,
      contenders: contenders({ batchSize: 500, concurrency: 4, maxBacklog: 5_000 })
    }
  ]
}
