/** A child process that runs the jobs of a SQLite file until it is killed or its standard input ends. */
import { Effect, Layer, Schema } from "effect"
import { Jobs, SqliteBackend, Tenant, Transaction } from "effect-dgen"

/** The first attempt of a job with `hangs` never ends, so that its worker is killed while the job runs. */
const Data = Schema.Struct({ n: Schema.Number, hangs: Schema.Boolean })

/** The limits are high because any number of leases can expire on a slow machine. */
export const Work = Jobs.make("work", {
  data: Data,
  leaseTimeout: "500 millis",
  maxAttempts: 1_000,
  maxLostRuns: 1_000
})

/** Returns the key that counts how many times job `n` was finished. */
export const finishCountKey = (n: number) => ["finishes", n]

export const layerStore = (filename: string) =>
  Tenant.layer(["jobs"]).pipe(Layer.provide(SqliteBackend.layer({ filename })))

/** Finishes each job and increments its counter in one transaction. */
export const Worker = Work.layerWorker((job) =>
  Effect.andThen(
    job.data.hangs && job.attempt === 1 ? Effect.never : Effect.sleep(job.data.n % 20),
    Tenant.transact(Effect.andThen(Work.finish(job), Transaction.add(finishCountKey(job.data.n), 1)))
  ), { concurrency: 5 })

if (process.argv[2] !== undefined && import.meta.main) {
  const untilStdinEnds = Effect.callback<void>((resume) => {
    process.stdin.once("end", () => resume(Effect.void)).resume()
    process.stdout.write("ready\n")
  })
  await Effect.runPromise(untilStdinEnds.pipe(Effect.provide(Worker), Effect.provide(layerStore(process.argv[2]))))
}
