/** A process whose jobs are run five together: one of them is its death, whenever it runs. */
import { Effect, Layer, Schema } from "effect"
import { Jobs, SqliteBackend, Tenant } from "effect-dgen"
import { tracked } from "../support/idle.ts"
import { until } from "../support/until.ts"
import { withVirtualTime } from "../support/virtualTime.ts"

export const POISON = 0

export const Crashing = Jobs.make("deadly", {
  data: Schema.Struct({ n: Schema.Number }),
  leaseTimeout: "500 millis",
  maxAttempts: 3
})

/** Longer than it takes a process to die of what began together with them. */
const HEALTHY_JOB_MILLIS = 100

const Worker = Crashing.layerWorker((job) =>
  job.data.n === POISON
    ? Effect.andThen(Effect.sleep(HEALTHY_JOB_MILLIS / 4), Effect.sync(() => process.kill(process.pid, "SIGKILL")))
    : Effect.sleep(HEALTHY_JOB_MILLIS), { concurrency: 5 })

if (process.argv[2] !== undefined && import.meta.main) {
  // in virtual time, so that only the death of a process expires a lease
  const backend = tracked(SqliteBackend.layer({ filename: process.argv[2] }))
  await until(Tenant.transact(Crashing.counts), ({ pending, running }) => pending + running === 0).pipe(
    Effect.provide(Worker),
    Effect.provide(Layer.provide(Tenant.layer(["jobs"]), backend)),
    withVirtualTime,
    Effect.runPromise
  )
}
