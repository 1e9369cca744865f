/** The workflow of `lostRuns.nightly.test.ts`. As a program, it runs a worker on the SQLite file that its argument names. */
import { Effect, Layer, Schema } from "effect"
import { Activity, Workflow } from "effect/workflow"
import { engine } from "./orders.ts"

export const Import = Workflow.make("Import", { payload: { n: Schema.Int }, idempotencyKey: ({ n }) => String(n) })

/** The execution whose activity kills its process. */
export const FATAL = 3

if (import.meta.main) {
  // The other executions take longer, so they are in progress whenever they share a process with the fatal one.
  const parse = (n: number) =>
    n === FATAL ? Effect.delay(Effect.sync(() => void process.kill(process.pid, "SIGKILL")), 50) : Effect.sleep(300)
  const worker = Import.toLayer(({ n }) => Activity.make({ name: "parse", execute: parse(n) }))
  process.stdin.on("end", () => process.exit()).resume()
  await Effect.runPromise(Layer.launch(Layer.provide(worker, engine(process.argv[2]!))))
}
