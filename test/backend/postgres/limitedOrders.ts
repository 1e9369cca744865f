/**
 * The workflow of `limitedOrders.nightly.test.ts`. As a program, it runs a worker that prints a line inside each SQL step. Usage:
 * `node limitedOrders.ts URL SCHEMA old|patched`.
 */
import { Effect, Layer, Schema } from "effect"
import { DgenWorkflow, PostgresBackend, Tenant } from "effect-dgen"
import { SqlClient } from "effect/sql"
import { Workflow } from "effect/workflow"
import { sqlLayer } from "./projectedTable.ts"

export const CUSTOMERS = 5
export const MAX_RUNNING = 3

export const Order = Workflow.make("Order", {
  payload: { n: Schema.Int },
  error: Schema.String,
  idempotencyKey: ({ n }) => String(n)
}).annotate(DgenWorkflow.Limits, {
  maxRunning: MAX_RUNNING,
  concurrencyKey: ({ n }: { readonly n: number }) => n % CUSTOMERS,
  maxRunningPerConcurrencyKey: 1
})

if (import.meta.main) {
  const [url, schema, version] = process.argv.slice(2) as [string, string, string]
  /** Stores when its transaction has begun and ended. "charge" fails while the provider is down. */
  const step = (name: string, n: number) =>
    DgenWorkflow.activitySql({
      name,
      error: Schema.String,
      execute: Effect.gen(function*() {
        const sql = yield* SqlClient.SqlClient
        yield* sql`SELECT pg_sleep(0.03)`
        yield* sql`INSERT INTO ${sql(`${schema}_steps`)} VALUES (${n}, ${name}, now(), clock_timestamp())`
        process.stdout.write("step\n")
        if (name === "charge" && (yield* sql`SELECT FROM ${sql(`${schema}_outage`)}`).length > 0) {
          return yield* Effect.fail("down")
        }
      })
    })
  const worker = Order.toLayer(Effect.fnUntraced(function*({ n }) {
    yield* step("reserve", n)
    yield* Effect.sleep(n * 10)
    yield* step(version === "patched" && (yield* DgenWorkflow.patched("mail")) ? "mail" : "fax", n)
    yield* step("charge", n)
  }))
  const tenant = Layer.provide(Tenant.layer(["app"]), PostgresBackend.layer({ url, schema }))
  const engine = Layer.provide(DgenWorkflow.layer({ leaseTimeout: "3 seconds" }), tenant)
  process.stdin.on("end", () => process.exit()).resume()
  await Effect.runPromise(Layer.launch(Layer.provide(worker, [engine, sqlLayer(url)])))
}
