/** A process that works on jobs of a SQLite file until it is killed, or told to end by the end of its input. */
import { Effect, Layer, Schema } from "effect"
import { Jobs, SqliteBackend, Tenant, Transaction } from "effect-dgen"

/** The first attempt of a `held` job never ends, so that its worker is killed while it runs. */
const Data = Schema.Struct({ n: Schema.Number, held: Schema.Boolean })

/** A slow machine may lose any number of leases. */
export const Work = Jobs.make("work", { data: Data, leaseTimeout: "500 millis", maxAttempts: 1_000 })

/** How often a job was finished. */
export const finishCountKey = (n: number) => ["finishes", n]

export const layerStore = (filename: string) =>
  Tenant.layer(["jobs"]).pipe(Layer.provide(SqliteBackend.layer({ filename })))

/** Finishes each job in the commit that counts it. */
export const Worker = Work.layerWorker((job) =>
  Effect.andThen(
    job.data.held && job.attempt === 1 ? Effect.never : Effect.sleep(job.data.n % 20),
    Tenant.transact(Effect.andThen(Work.finish(job), Transaction.add(finishCountKey(job.data.n), 1)))
  ), { concurrency: 5 })

if (process.argv[2] !== undefined && import.meta.main) {
  const untilStdinEnds = Effect.callback<void>((resume) => {
    process.stdin.once("end", () => resume(Effect.void)).resume()
    process.stdout.write("ready\n")
  })
  await Effect.runPromise(untilStdinEnds.pipe(Effect.provide(Worker), Effect.provide(layerStore(process.argv[2]))))
}
