/** Tests the expiry of executions while no process has a workflow engine. The store suites always run one. */
import { assert } from "@effect/vitest"
import { Effect, Layer, Schema } from "effect"
import { DgenWorkflow, Jobs, MemoryBackend, Tenant } from "effect-dgen"
import { itVirtual } from "../support/itVirtual.ts"
import { withLocalDigest } from "../support/virtualTime.ts"
import { countRows, define } from "./support.ts"

const Flow = define("Flow")
const Chores = Jobs.make("chores", { data: Schema.String })

const inProcess = <A, E>(layer: Layer.Layer<A, E, Tenant.Tenant>) =>
  Effect.provide(Layer.provideMerge(layer, Tenant.layer(["app"])))

const rowsAfterAWhile = Effect.delay(countRows, "3 minutes")

// An execution expires together with its job. If the sweeper of ordinary jobs removed that job, the execution would stay.
itVirtual(
  "an execution still expires after a process with only job workers has run past its retention",
  () =>
    Effect.gen(function*() {
      const worker = Flow.toLayer(() => Effect.succeed("done"))
      yield* Flow.execute({ n: 1 }).pipe(
        inProcess(Layer.provideMerge(worker, DgenWorkflow.layer({ retention: "30 seconds" })))
      )
      assert.isAbove(yield* rowsAfterAWhile.pipe(inProcess(Chores.layerWorker(() => Effect.void))), 0)
      assert.strictEqual(yield* rowsAfterAWhile.pipe(inProcess(DgenWorkflow.layer())), 0)
    }).pipe(Effect.provide(MemoryBackend.layer), withLocalDigest),
  "10 minutes"
)
