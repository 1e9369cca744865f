/**
 * Runs executions that wait for a signal in a small heap, and prints how many of them had to be replayed. The arguments are
 * the bytes that each function builds before its wait, the bytes that the application holds, and its garbage for each start.
 */
import { Array, Effect, Layer, Logger, Schema } from "effect"
import { DgenWorkflow, MemoryBackend, Tenant } from "effect-dgen"
import { DurableDeferred, Workflow } from "effect/workflow"

const [functionBytes = 0, applicationBytes = 0, garbageBytes = 0] = process.argv.slice(2).map(Number)

/** Takes about `bytes` of the heap, in parts of 8 kB. */
const allocate = (bytes: number) => Array.makeBy(1 + bytes / 8_000, () => Array.replicate(0, 1_000).slice())

const Import = Workflow.make("Import", { payload: { n: Schema.Int }, idempotencyKey: ({ n }) => `${n}` })
const Approval = DurableDeferred.make("approval")
const numbers = Array.range(1, 300)
const held = allocate(applicationBytes)
let runs = 0

const worker = Import.toLayer(Effect.fnUntraced(function*() {
  runs++
  const document = allocate(functionBytes)
  yield* DurableDeferred.await(Approval)
  document.length = 0
}))

const program = Effect.gen(function*() {
  let garbage: Array<unknown> = []
  for (const n of numbers) {
    yield* Effect.andThen(Import.execute({ n }, { discard: true }), Tenant.runUntilIdle())
    // It lives long enough to reach the old generation, which it fills several times.
    garbage = [allocate(garbageBytes), ...garbage.slice(0, 4)]
  }
  for (const n of numbers) {
    const token = yield* DurableDeferred.tokenFromPayload(Approval, { workflow: Import, payload: { n } })
    yield* Effect.andThen(DurableDeferred.succeed(Approval, { token, value: undefined }), Import.execute({ n }))
  }
  held.length = 0
  process.stdout.write(`${runs - numbers.length}`)
})

await Effect.runPromise(Effect.provide(
  program,
  worker.pipe(
    Layer.provideMerge(DgenWorkflow.layer()),
    Layer.provideMerge(Tenant.layer(["app"])),
    Layer.provide([MemoryBackend.layer, Logger.layer([])])
  )
))
