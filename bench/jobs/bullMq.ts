/**
 * BullMQ runs on Redis if it gets a `port`, and otherwise on its PostgreSQL backend.
 *
 * Its batching consists of `addBulk`. Only the paid edition hands a worker a batch, so here the workers run many jobs
 * concurrently instead. Like effect-dgen, BullMQ keeps finished jobs by default.
 */
import { createPostgresBackend, DEFAULT_SCHEMA, type PgPool, Queue, runMigrations, Worker } from "bullmq"
import type { EventEmitter } from "node:events"
import { Pool } from "pg"
import { CONNECTIONS } from "../support/benchmark.ts"
import type { Participant } from "../support/load.ts"
import { openCounters } from "./counters.ts"
import { produceFor, type Settings } from "./queue.ts"

/**
 * BullMQ's guides suggest several workers, and 100 to 300 concurrent jobs. In short trials, this was faster than one
 * worker of 200, and than four of 500, which would match the other contenders.
 */
const BATCHED = { workers: 16, jobsEach: 16 }

type Handler = () => Promise<void>

const onRedis = (port: number) => {
  const connection = { host: "127.0.0.1", port }
  return {
    queue: new Queue("mail", { connection }),
    startWorker: (handle: Handler, concurrency: number) => new Worker("mail", handle, { connection, concurrency })
  }
}

/** The queue and the workers share a pool. Each worker keeps one further connection of it for notifications. */
const onPostgres = async (url: string, workers: number) => {
  const pool = new Pool({
    connectionString: url,
    options: `-c search_path=${DEFAULT_SCHEMA}`,
    max: CONNECTIONS + workers,
    idleTimeoutMillis: 0,
    keepAlive: true
  }).setMaxListeners(0)
  const client = await pool.connect()
  await runMigrations(client).finally(() => client.release())
  // BullMQ declares its own type for a pool, which that of `pg` does not match.
  const connection = pool as unknown as PgPool
  return {
    queue: new Queue("mail", { connection }, createPostgresBackend),
    startWorker: (handle: Handler, concurrency: number) =>
      new Worker("mail", handle, { connection, concurrency }, createPostgresBackend)
  }
}

export const start = async (settings: Settings & { readonly port?: number }): Promise<Participant> => {
  const { batchSize, concurrency, port, url } = settings
  const counters = openCounters(settings)
  const handle = async () => counters.increase("handled", 1)
  const { jobsEach, workers } = batchSize === 1 ? { workers: 1, jobsEach: concurrency } : BATCHED
  const { queue, startWorker } = port === undefined ? await onPostgres(url, workers) : onRedis(port)
  const clients: Array<EventEmitter & { waitUntilReady(): Promise<unknown> }> = [
    queue,
    ...Array.from({ length: workers }, () => startWorker(handle, jobsEach))
  ]
  await Promise.all(clients.map((client) => client.on("error", console.error).waitUntilReady()))
  return produceFor(settings, counters, {
    add: (mails) =>
      batchSize === 1
        ? queue.add("mail", mails[0], mails[0]!.uuid ? { jobId: mails[0]!.uuid } : {})
        : queue.addBulk(mails.map((data) => ({ name: "mail", data }))),
    countFinished: () => queue.getCompletedCount()
  })
}
