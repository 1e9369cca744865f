/** A child process that runs five jobs at a time. One of the jobs kills the process whenever it runs. */
import { Effect, Layer, Schema } from "effect"
import { Jobs, SqliteBackend, Tenant } from "effect-dgen"
import { tracked } from "../support/idle.ts"
import { until } from "../support/until.ts"
import { withVirtualTime } from "../support/virtualTime.ts"

export const POISON = 0

export const Crashing = Jobs.make("crashing", {
  data: Schema.Struct({ n: Schema.Number }),
  leaseTimeout: "500 millis",
  maxAttempts: 3
})

/** Duration of a healthy job, in milliseconds. A poison job that starts at the same time kills the process sooner. */
const HEALTHY_JOB_MILLIS = 100

const Worker = Crashing.layerWorker((job) =>
  job.data.n === POISON
    ? Effect.andThen(Effect.sleep(HEALTHY_JOB_MILLIS / 4), Effect.sync(() => process.kill(process.pid, "SIGKILL")))
    : Effect.sleep(HEALTHY_JOB_MILLIS), { concurrency: 5 })

if (process.argv[2] !== undefined && import.meta.main) {
  // Runs in virtual time, so that a lease expires only when a process crashes.
  const backend = tracked(SqliteBackend.layer({ filename: process.argv[2] }))
  await until(Tenant.transact(Crashing.counts), ({ pending, running }) => pending + running === 0).pipe(
    Effect.provide(Worker),
    Effect.provide(Layer.provide(Tenant.layer(["jobs"]), backend)),
    withVirtualTime,
    Effect.runPromise
  )
}
