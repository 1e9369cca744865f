/**
 * Runs three SQL steps, and sends itself a signal after the statements of the second. Usage:
 * `node sqlStepChild.ts URL SCHEMA SIGNAL`.
 */
import { Effect, Layer, Schema } from "effect"
import { DgenWorkflow, PostgresBackend, Tenant } from "effect-dgen"
import { Workflow } from "effect/workflow"
import { sqlLayer } from "./projectedTable.ts"
import { lockTotal, sqlStep } from "./sqlStep.ts"

const [url, schema, signal] = process.argv.slice(2) as [string, string, NodeJS.Signals]

const Flow = Workflow.make("Flow", {
  payload: { n: Schema.Int },
  success: Schema.String,
  error: Schema.String,
  idempotencyKey: ({ n }) => String(n)
})

const halt = Effect.map(lockTotal(schema), () => process.kill(process.pid, signal))

const worker = Flow.toLayer(() =>
  Effect.gen(function*() {
    yield* sqlStep(schema, 1)
    yield* sqlStep(schema, 2, halt)
    return yield* sqlStep(schema, 3)
  })
)

const tenant = Layer.provide(Tenant.layer(["app"]), PostgresBackend.layer({ url, schema }))
const engine = Layer.provide(DgenWorkflow.layer({ leaseTimeout: "1 second" }), tenant)

await Effect.runPromise(Layer.launch(Layer.provide(worker, [engine, sqlLayer(url)])))
