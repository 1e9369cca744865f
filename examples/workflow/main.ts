/**
 * Shows that a workflow survives `kill -9`, a deployment and an outage. A worker is killed between two steps of an order. A
 * second worker continues without repeating a step. Its code has a patch, which adds a step to the next order only. That
 * step fails and is retried, and the order is then rejected and compensated. This process runs no workflow itself.
 *
 * ```sh
 * npm run example -- workflow
 * ```
 */
import { Console, Effect, Exit, Option, Schedule } from "effect"
import { Admin, DgenWorkflow, Tenant } from "effect-dgen"
import { type ChildProcess, fork } from "node:child_process"
import { once } from "node:events"
import * as fs from "node:fs"
import * as os from "node:os"
import * as path from "node:path"
import { Approval, engineLayer, Order } from "./order.ts"

const folder = fs.mkdtempSync(path.join(os.tmpdir(), "workflow-"))
const filename = path.join(folder, "orders.db")

const stop = (worker: ChildProcess, how: () => void) =>
  Effect.promise(async () => {
    if (worker.exitCode === null && worker.signalCode === null) await Promise.all([once(worker, "exit"), how()])
  })

const startWorker = (name: string) =>
  Effect.acquireRelease(
    Effect.sync(() =>
      fork(path.join(import.meta.dirname, "worker.ts"), [filename, name], {
        execArgv: ["--conditions=effect-dgen-source"]
      })
    ),
    (worker) => stop(worker, () => worker.kill())
  )

/** Waits until an order is suspended, and then completes its approval. */
const decide = Effect.fnUntraced(function*(orderId: string, isApproved: boolean) {
  const executionId = yield* Order.executionId({ orderId })
  yield* Effect.repeat(Order.poll(executionId), { until: Option.isSome, schedule: Schedule.spaced("50 millis") })
  yield* Console.log(`order ${orderId} waits for an approval, and is ${isApproved ? "approved" : "rejected"}`)
  const signal = DgenWorkflow.completeTx(Approval, { workflow: Order, key: orderId, exit: Exit.succeed(isApproved) })
  const result = yield* Tenant.transact(signal)
  if (result !== "stored") yield* Console.log(`the decision had no effect: ${result}`)
})

const program = Effect.gen(function*() {
  yield* Console.log("order A is placed")
  yield* Order.execute({ orderId: "A" }, { discard: true })
  const first = yield* startWorker("worker 1")
  yield* Effect.promise(() => once(first, "message"))
  yield* stop(first, () => first.kill("SIGKILL"))
  yield* Console.log("worker 1 gets SIGKILL; worker 2, which has a patch, takes over when the lease expires")
  yield* startWorker("worker 2")
  yield* decide("A", true)
  yield* Console.log(`result: ${yield* Order.execute({ orderId: "A" })}`)

  yield* Console.log("\norder B is placed")
  const executionId = yield* Order.executionId({ orderId: "B" })
  yield* Console.log(`result: ${(yield* Effect.flip(Order.execute({ orderId: "B" })))._tag}`)
  yield* Console.log("an operator retries order B from the step that has failed")
  yield* Tenant.transact(Admin.workflows.retry("Order", executionId, { from: "check the address" }))
  yield* decide("B", false)
  yield* Console.log(`result: ${(yield* Effect.flip(Order.execute({ orderId: "B" })))._tag}`)

  yield* Console.log("\nthe stored history of order B:")
  const { steps } = yield* Tenant.transact(Admin.workflows.get("Order", executionId))
  for (const { exit, kind, name } of steps.items) yield* Console.log(`  ${kind} "${name}" ${exit?.outcome}`)
})

await Effect.runPromise(program.pipe(Effect.scoped, Effect.provide(engineLayer(filename))))
  .finally(() => fs.rmSync(folder, { recursive: true }))
