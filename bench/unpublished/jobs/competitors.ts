/** Adapts the competing job libraries to the interface of `contenders.ts`. */
import { type Postgres, startPostgres, startRedis } from "../../support/databaseServers.ts"
import { type Contender, effectDgen, makeSqliteStore, SQLITE_NOTE } from "./contenders.ts"

/** Number of jobs that pg-boss fetches and completes together. Without batching it waits half a second between jobs. */
const PG_BOSS_BATCH = 50

export const pgBoss = async (server: Postgres): Promise<Contender> => {
  const { PgBoss } = await import("pg-boss")
  return {
    name: "pg-boss",
    note: `PostgreSQL, synchronous_commit on, batches of ${PG_BOSS_BATCH}`,
    open: async () => {
      const boss = new PgBoss({ ...server.connection, max: 16 })
      boss.on("error", () => {})
      await boss.start()
      const name = `bench-${process.hrtime.bigint()}`
      await boss.createQueue(name)
      const { Pool } = (await import("pg")).default
      const pool = new Pool({ ...server.connection, max: 1 })
      let unhandled = 0
      return {
        add: (payload) => {
          unhandled++
          return boss.send(name, payload)
        },
        work: async (workers) => {
          const options = {
            batchSize: PG_BOSS_BATCH,
            burstWhenBatchFull: true,
            pollingIntervalSeconds: 0.5,
            localConcurrency: workers
          }
          await boss.work(name, options, async (jobs) => void (unhandled -= jobs.length))
        },
        finished: async () => {
          if (unhandled > 0) return 0
          const text = "SELECT count(*) FROM pgboss.job WHERE name = $1 AND state = 'completed'"
          return Number((await pool.query(text, [name])).rows[0].count)
        },
        close: async () => {
          await boss.stop({ graceful: false })
          await pool.end()
        }
      }
    },
    stop: server.stop
  }
}

export const graphileWorker = async (server: Postgres): Promise<Contender> => {
  const { Logger, makeWorkerUtils, run } = await import("graphile-worker")
  const { Pool } = (await import("pg")).default
  const logger = new Logger(() => () => {})
  return {
    name: "graphile-worker",
    note: "PostgreSQL, synchronous_commit on, local queue",
    open: async () => {
      const pgPool = new Pool({ ...server.connection, max: 20 })
      // graphile-worker logs a warning if the pool has no error handlers.
      pgPool.on("error", () => {})
      pgPool.on("connect", (client) => client.on("error", () => {}))
      const utils = await makeWorkerUtils({ pgPool, logger })
      await utils.migrate()
      await pgPool.query("TRUNCATE graphile_worker._private_jobs")
      let added = 0
      let handled = 0
      let runner: Awaited<ReturnType<typeof run>> | undefined
      return {
        add: (payload) => {
          added++
          return utils.addJob("work", payload)
        },
        work: async (workers) => {
          runner = await run({
            pgPool,
            logger,
            concurrency: workers,
            noHandleSignals: true,
            taskList: { work: async () => void handled++ },
            preset: {
              worker: { pollInterval: 100, localQueue: { size: 2 * workers }, completeJobBatchDelay: 0 }
            }
          })
        },
        finished: async () => {
          if (handled < added) return 0
          const { rows } = await pgPool.query("SELECT count(*) FROM graphile_worker._private_jobs")
          return added - Number(rows[0].count)
        },
        close: async () => {
          await runner?.stop()
          await utils.release()
          await pgPool.end()
        }
      }
    },
    stop: server.stop
  }
}

export const bullmq = async (): Promise<Contender> => {
  const { Queue, Worker } = await import("bullmq")
  const server = await startRedis()
  const connection = { path: server.socket, maxRetriesPerRequest: null }
  return {
    name: "bullmq",
    note: "Redis, appendfsync always",
    open: async () => {
      const name = `bench-${process.hrtime.bigint()}`
      const queue = new Queue(name, { connection })
      await queue.waitUntilReady()
      let close: (() => Promise<void>) | undefined
      return {
        add: (payload) => queue.add("work", payload),
        work: async (concurrency) => {
          const worker = new Worker(name, async () => {}, { connection, concurrency })
          close = () => worker.close()
          await worker.waitUntilReady()
        },
        finished: () => queue.getCompletedCount(),
        close: async () => {
          await close?.()
          await queue.obliterate({ force: true })
          await queue.close()
        }
      }
    },
    stop: server.stop
  }
}

/** Start functions by library name. */
export const jobContenders = {
  effectDgen: () => Promise.resolve(effectDgen(SQLITE_NOTE, makeSqliteStore)),
  pgBoss: async () => pgBoss(await startPostgres()),
  graphileWorker: async () => graphileWorker(await startPostgres()),
  bullmq
}
