/** The interface through which all job libraries run the same workload, and its implementation for effect-dgen. */
import { Effect, Layer, ManagedRuntime, Schema } from "effect"
import { type Backend, Jobs, SqliteBackend, Tenant } from "effect-dgen"
import * as fs from "node:fs"
import * as os from "node:os"
import * as path from "node:path"
import { CurrentTenant } from "../../../src/internal/store/tenant/service.ts"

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

export const SQLITE_NOTE = "SQLite, WAL synced before each reply"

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
