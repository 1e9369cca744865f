/** Kills worker processes with SIGKILL while their executions suspend and are woken. */
import { assert, it } from "@effect/vitest"
import { Effect, FiberSet } from "effect"
import { Tenant } from "effect-dgen"
import { DurableDeferred, type WorkflowEngine } from "effect/workflow"
import { spawn } from "node:child_process"
import * as path from "node:path"
import { createInterface } from "node:readline"
import { temporaryFolder } from "../support/temporary.ts"
import { Approval, engine, Order, readCount } from "./orders.ts"

const ORDERS = Array.from({ length: 300 }, (_, n) => n)
const KILLED_AT = new Set([40, 110, 180, 250])
const filename = path.join(temporaryFolder(), "orders.db")

const approve = (n: number) =>
  Effect.flatMap(
    DurableDeferred.tokenFromPayload(Approval, { workflow: Order, payload: { n } }),
    (token) => DurableDeferred.succeed(Approval, { token, value: undefined })
  )

it.live(
  "executions finish and each activityTx takes effect once, although their workers are killed",
  () =>
    Effect.gen(function*() {
      const fork = yield* FiberSet.makeRuntime<WorkflowEngine.WorkflowEngine>()
      const kills = new Set(KILLED_AT)
      const keepWorker = Effect.forever(Effect.callback<void>((resume) => {
        const child = spawn(process.execPath, [path.join(import.meta.dirname, "orders.ts"), filename])
        createInterface(child.stdout).on("line", (line) => {
          if (!/^\d+$/.test(line)) return
          if (kills.delete(Number(line))) child.kill("SIGKILL")
          fork(approve(Number(line)))
        })
        child.on("close", () => resume(Effect.void))
        return Effect.sync(() => child.kill("SIGKILL"))
      }))
      yield* Effect.replicateEffect(Effect.forkScoped(keepWorker), 2)
      yield* Effect.forEach(ORDERS, (n) => Order.execute({ n }), { concurrency: 30 })
      const counts = yield* Effect.forEach(
        ORDERS,
        (n) => Tenant.transact(Effect.forEach(["reserve", "ship", "release"], (name) => readCount(name, n)))
      )
      assert.deepStrictEqual(counts, ORDERS.map(() => [1, 1, 0]))
      assert.strictEqual(kills.size, 0)
    }).pipe(Effect.scoped, Effect.provide(engine(filename))),
  120_000
)
