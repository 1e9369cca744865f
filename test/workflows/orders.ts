/** The workflow of `processes.nightly.test.ts`. As a program, it runs a worker on the SQLite file that its argument names. */
import { Effect, Layer, Schema } from "effect"
import { DgenWorkflow, SqliteBackend, Tenant, Transaction } from "effect-dgen"
import { DurableDeferred, Workflow } from "effect/workflow"

export const Order = Workflow.make("Order", { payload: { n: Schema.Int }, idempotencyKey: ({ n }) => String(n) })
export const Approval = DurableDeferred.make("approval")

export const readCount = (name: string, n: number) => Effect.map(Transaction.get([name, n]), (bytes) => bytes?.[0] ?? 0)

const count = (name: string, n: number) =>
  DgenWorkflow.activityTx({
    name,
    execute: Effect.flatMap(readCount(name, n), (times) => Transaction.set([name, n], Uint8Array.of(times + 1)))
  })

export const engine = (filename: string) =>
  DgenWorkflow.layer({ leaseTimeout: "1 second" }).pipe(
    Layer.provideMerge(Tenant.layer(["orders"])),
    Layer.provide(SqliteBackend.layer({ filename }))
  )

if (import.meta.main) {
  // The test approves an order when it reads the order's number, which is just before the execution suspends.
  const worker = Order.toLayer(Effect.fnUntraced(function*({ n }) {
    yield* Order.withCompensation(count("reserve", n), () => count("release", n))
    process.stdout.write(`${n}\n`)
    yield* DurableDeferred.await(Approval)
    yield* count("ship", n)
  }))
  process.stdin.on("end", () => process.exit()).resume()
  await Effect.runPromise(Layer.launch(Layer.provide(worker, engine(process.argv[2]!))))
}
