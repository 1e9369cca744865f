/** Adapts each job library to a common interface, so that all run the same workload. */
import { Effect, Layer, ManagedRuntime, Schema } from "effect"
import { type Backend, Jobs, SqliteBackend, Tenant } from "effect-dgen"
import * as fs from "node:fs"
import * as os from "node:os"
import * as path from "node:path"
import { CurrentTenant } from "../src/internal/tenant/service.ts"
import { type Postgres, startPostgres, startRedis } from "./jobsServers.ts"

export interface Payload {
  readonly n: number
  readonly text: string
}

/** A job queue that starts empty. */
export interface Queue {
  /** Adds a job. The job is durable when the promise resolves. */
  readonly add: (payload: Payload) => Promise<unknown>
  /** Starts workers with the given total concurrency. */
  readonly work: (workers: number) => Promise<void>
  /**
   * Returns the number of durably finished jobs. If counting would slow the workers, returns 0 until all jobs are
   * handled.
   */
  readonly finished: () => Promise<number>
  readonly close: () => Promise<void>
}

export interface Contender {
  readonly name: string
  readonly note: string
  readonly open: () => Promise<Queue>
  readonly stop: () => Promise<void>
}

/** Number of jobs that pg-boss fetches and completes together. Without batching it waits half a second between jobs. */
const PG_BOSS_BATCH = 50

/** A separate store for one queue, and a function that deletes it. */
export interface BenchStore {
  readonly backend: Layer.Layer<Backend.Backend, unknown>
  readonly remove: () => void
}

export const makeSqliteStore = (): BenchStore => {
  const folder = fs.mkdtempSync(path.join(os.tmpdir(), "bench-sqlite-"))
  return {
    backend: SqliteBackend.layer({ filename: path.join(folder, "jobs.db") }),
    remove: () => fs.rmSync(folder, { recursive: true })
  }
}

export const effectDgen = (note: string, store: () => BenchStore): Contender => {
  const Work = Jobs.make("work", { data: Schema.Struct({ n: Schema.Number, text: Schema.String }) })
  return {
    name: "effect-dgen",
    note,
    open: async () => {
      const { backend, remove } = store()
      const runtime = ManagedRuntime.make(Layer.provide(Tenant.layer(["bench"]), backend))
      let workers: ManagedRuntime.ManagedRuntime<never, any> | undefined
      return {
        add: (payload) => runtime.runPromise(Tenant.transact(Work.add(payload.n, payload))),
        work: async (concurrency) => {
          const tenant = Layer.succeed(CurrentTenant, await runtime.runPromise(CurrentTenant))
          workers = ManagedRuntime.make(Layer.provide(Work.layerWorker(() => Effect.void, { concurrency }), tenant))
          await workers.context()
        },
        finished: async () => (await runtime.runPromise(Tenant.transact(Work.counts))).finished,
        close: async () => {
          await workers?.dispose()
          await runtime.dispose()
          remove()
        }
      }
    },
    stop: async () => {}
  }
}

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

export const SQLITE_NOTE = "SQLite, WAL synced before each reply"

/** Start functions by library name. */
export const jobContenders = {
  effectDgen: () => Promise.resolve(effectDgen(SQLITE_NOTE, makeSqliteStore)),
  pgBoss: async () => pgBoss(await startPostgres()),
  graphileWorker: async () => graphileWorker(await startPostgres()),
  bullmq
}

/** Starts all contenders, or only effect-dgen and `against`. Logs and skips any contender that fails to start. */
export const startContenders = async <A>(
  starts: Readonly<Record<string, () => Promise<A>>>,
  against: string | undefined
) => {
  const contenders: Array<A> = []
  for (const [name, start] of Object.entries(starts)) {
    if (against !== undefined && name !== "effectDgen" && name !== against) continue
    try {
      contenders.push(await start())
    } catch (cause) {
      console.log(`${name} is skipped: ${cause instanceof Error ? cause.message : String(cause)}`)
    }
  }
  return contenders
}
