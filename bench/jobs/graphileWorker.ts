/** Its batching consists of `addJobs`, the local queue and batched completions. */
import { Logger, makeWorkerUtils, run } from "graphile-worker"
import { setTimeout as sleep } from "node:timers/promises"
import { Pool } from "pg"
import { CONNECTIONS } from "../support/benchmark.ts"
import type { Participant } from "../support/load.ts"
import { openCounters } from "./counters.ts"
import { produceFor, type Settings } from "./queue.ts"

export const start = async (settings: Settings): Promise<Participant> => {
  const { batchSize, concurrency, url } = settings
  const pgPool = new Pool({ connectionString: url, max: CONNECTIONS, idleTimeoutMillis: 0 })
  pgPool.on("error", console.error).on("connect", (client) => client.on("error", console.error))
  const logger = new Logger(() => () => {})
  const worker = batchSize === 1
    ? {}
    : { localQueue: { size: batchSize }, completeJobBatchDelay: 0, failJobBatchDelay: 0 }
  const counters = openCounters(settings)
  const mail = () => counters.increase("handled", 1)
  await run({ pgPool, logger, concurrency, noHandleSignals: true, taskList: { mail }, preset: { worker } })
  const utils = await makeWorkerUtils({ pgPool, logger })
  const participant = produceFor(settings, counters, {
    add: (mails) =>
      batchSize === 1
        ? utils.addJob("mail", mails[0], mails[0]!.uuid ? { jobKey: mails[0]!.uuid } : {})
        : utils.addJobs(mails.map((payload) => ({ identifier: "mail", payload }))),
    // Graphile Worker deletes a job when it finishes.
    countFinished: async (added) =>
      added - (await pgPool.query("SELECT count(*)::int FROM graphile_worker.jobs")).rows[0].count
  })
  if (settings.processIndex > 0) return participant
  // Between two turns, autovacuum can find the queue empty. The plans for an empty table are several times slower.
  const analyzeUnderLoad = () => sleep(200).then(() => pgPool.query("ANALYZE graphile_worker._private_jobs"))
  return {
    ...participant,
    run: async (seconds) => {
      const [tally] = await Promise.all([participant.run(seconds), analyzeUnderLoad()])
      return tally
    }
  }
}
