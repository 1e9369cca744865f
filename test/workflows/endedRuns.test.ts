/** Tests that an engine which goes on running keeps nothing of the runs that have ended. */
import { assert, it } from "@effect/vitest"
import { Array, Effect, Latch, Layer } from "effect"
import { DgenWorkflow, MemoryBackend, Tenant } from "effect-dgen"
import { setImmediate } from "node:timers/promises"
import { setFlagsFromString } from "node:v8"
import { runInNewContext } from "node:vm"
import { CurrentFrame } from "../../src/internal/workflows/run/runState.ts"
import { define, step } from "./support.ts"

setFlagsFromString("--expose-gc")
const collectGarbage: () => void = runInNewContext("gc")

const RUNS = 16

const Flow = define("Flow")

it.live("concurrent runs can be collected once they have ended", () => {
  const runs: Array<WeakRef<object>> = []
  const allStarted = Latch.makeUnsafe(false)
  const worker = Flow.toLayer(Effect.fnUntraced(function*() {
    const frame = yield* CurrentFrame
    if (runs.push(new WeakRef(frame!.run)) === RUNS) allStarted.openUnsafe()
    yield* step([], "pack", allStarted.await)
    return yield* step([], "ship")
  }))
  const layer = worker.pipe(
    Layer.provideMerge(DgenWorkflow.layer()),
    Layer.provide(Tenant.layer(["ended"])),
    Layer.provide(MemoryBackend.layer)
  )
  return Effect.gen(function*() {
    yield* Effect.forEach(Array.range(1, RUNS), (n) => Flow.execute({ n }), { concurrency: "unbounded" })
    // A weak reference keeps its target until the end of the task that has used it.
    const countKept = Effect.map(Effect.promise(() => setImmediate()), () => {
      collectGarbage()
      return runs.filter((run) => run.deref() !== undefined).length
    })
    assert.strictEqual(yield* Effect.repeat(countKept, { until: (kept) => kept === 0, times: 20 }), 0)
  }).pipe(Effect.provide(layer))
})
