/** Each process adds jobs and runs them. A job counts once it is finished in the database. */
import { type Benchmark, type Contender, EFFECT_DGEN } from "../support/benchmark.ts"
import { startProcesses } from "../support/processes.ts"
import { newSqliteUrl } from "../support/sql.ts"
import { createCounterFile } from "./counters.ts"
import { type Load, SINGLE } from "./queue.ts"
import { describeRedis, startRedis } from "./redisServer.ts"

const BATCHED: Load = { batchSize: 500, concurrency: 4, maxBacklog: 5_000 }

const WITH_DATA: Load = { ...SINGLE, dataBytes: 600 }

const start = (file: string, settings: object): Contender["start"] => (environment, processes) => {
  const counterFile = createCounterFile(environment.cleanUp)
  return startProcesses(environment, import.meta.resolve(file), { ...settings, counterFile, processes }, processes)
}

const contenders = (load: Load): Array<Contender> => [
  { ...EFFECT_DGEN, start: start("./effectDgen.ts", load) },
  { id: "graphile", title: "Graphile Worker", start: start("./graphileWorker.ts", load) },
  { id: "pg-boss", title: "pg-boss", start: start("./pgBoss.ts", load) },
  { id: "bullmq-pg", title: "BullMQ, PostgreSQL", start: start("./bullMq.ts", load) },
  {
    id: "bullmq",
    title: "BullMQ, Redis",
    describeProgram: describeRedis,
    start: async (environment, processes) =>
      start("./bullMq.ts", { ...load, port: await startRedis(environment) })(
        { ...environment, postmaster: undefined },
        processes
      )
  }
]

export const jobs: Benchmark = {
  about: "Jobs one by one, beside Graphile Worker, pg-boss and BullMQ",
  packages: ["graphile-worker", "pg-boss", "bullmq", "ioredis"],
  takesProcesses: true,
  cases: [{ id: "single", title: "Jobs, one by one", contenders: contenders(SINGLE) }]
}

export const bulkJobs: Benchmark = {
  ...jobs,
  about: "Jobs in batches, beside Graphile Worker, pg-boss and BullMQ",
  cases: [{ id: "batched", title: "Jobs, in batches", contenders: contenders(BATCHED) }]
}

const withData = (...ids: Array<string>) => contenders(WITH_DATA).filter(({ id }) => ids.includes(id))

const onSqlite: Contender = {
  ...EFFECT_DGEN,
  start: (environment, processes) =>
    start("./effectDgen.ts", WITH_DATA)(
      { ...environment, url: newSqliteUrl(environment.folder), postmaster: undefined },
      processes
    )
}

export const dataJobs: Benchmark = {
  ...jobs,
  about: "Jobs with UUIDs and 600 bytes of data, on PostgreSQL and SQLite, beside Graphile Worker and BullMQ on Redis",
  cases: [
    { id: "postgres", title: "Jobs of 600 bytes", contenders: withData(EFFECT_DGEN.id, "graphile", "bullmq") },
    {
      id: "sqlite",
      title: "Jobs of 600 bytes on SQLite",
      // None of the peers runs on SQLite. Redis is the one that needs no PostgreSQL either.
      contenders: [onSqlite, ...withData("bullmq")]
    }
  ]
}
