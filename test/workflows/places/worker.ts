/**
 * Usage: `node worker.ts URL LOG`. Runs a workflow with two places for each key, and appends to the file `LOG` when an
 * execution begins and ends.
 */
import { Effect, Layer, References, Schema } from "effect"
import { DgenWorkflow, PostgresBackend, Tenant } from "effect-dgen"
import { Activity, DurableClock, Workflow } from "effect/workflow"
import * as fs from "node:fs"

export const PLACES = 2

export const Flash = Workflow.make("Flash", {
  payload: { site: Schema.String, n: Schema.Int },
  idempotencyKey: ({ n }) => String(n)
}).annotate(DgenWorkflow.Limits, {
  concurrencyKey: ({ site }: { readonly site: string }) => site,
  maxInProgressPerConcurrencyKey: PLACES
})

export const engine = (url: string) =>
  DgenWorkflow.layer({ leaseTimeout: "3 seconds" }).pipe(
    Layer.provideMerge(Tenant.layer(["sites"])),
    Layer.provide(PostgresBackend.layer({ url }))
  )

if (import.meta.main) {
  const [url, logFile] = process.argv.slice(2) as [string, string]
  const worker = Flash.toLayer(Effect.fnUntraced(function*({ n, site }) {
    const log = (name: string) =>
      Activity.make({ name, execute: Effect.sync(() => fs.appendFileSync(logFile, `${name} ${site} ${n}\n`)) })
    yield* log("begin")
    // The execution keeps its place both while it is suspended, and while a process has its lease.
    yield* DurableClock.sleep({ name: "reboot", duration: 20, inMemoryThreshold: 0 })
    yield* Activity.make({ name: "flash", execute: Effect.sleep(40) })
    yield* log("end")
  }))
  process.stdin.on("end", () => process.exit()).resume()
  await Layer.launch(Layer.provide(worker, engine(url))).pipe(
    Effect.provideService(References.MinimumLogLevel, "Fatal"),
    Effect.runPromise
  )
}
