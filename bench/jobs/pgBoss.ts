/** The workers call `fetch` and `complete`. With `work`, the result would mostly show its delays of half a second or more. */
import { setTimeout as sleep } from "node:timers/promises"
import { PgBoss } from "pg-boss"
import { CONNECTIONS } from "../support/benchmark.ts"
import { inParallel, type Participant } from "../support/load.ts"
import { queryOnce } from "../support/sql.ts"
import { openCounters } from "./counters.ts"
import { POLL_MILLIS, produceFor, type Settings } from "./queue.ts"

export const start = async (settings: Settings): Promise<Participant> => {
  const { batchSize, concurrency, url } = settings
  const boss = new PgBoss({ connectionString: url, max: CONNECTIONS })
  boss.on("error", console.error)
  await boss.start()
  await boss.createQueue("mail")
  const counters = openCounters(settings)
  void inParallel(concurrency, async () => {
    while (true) {
      // Polling an empty queue would take CPU time from the contender whose turn it is.
      const jobs = counters.total("handled") < counters.total("added") ? await boss.fetch("mail", { batchSize }) : []
      counters.increase("handled", jobs.length)
      if (jobs.length === 0) await sleep(POLL_MILLIS)
      else await boss.complete("mail", jobs.map((job) => job.id))
    }
  })
  return produceFor(settings, counters, {
    add: async (mails) => {
      if (batchSize === 1) await boss.send("mail", mails[0], mails[0]!.uuid ? { id: mails[0]!.uuid } : {})
      else await boss.insert("mail", mails.map((data) => ({ data })))
    },
    countFinished: async () =>
      (await queryOnce(url, "SELECT count(*)::int FROM pgboss.job WHERE state = 'completed'")).count
  })
}
