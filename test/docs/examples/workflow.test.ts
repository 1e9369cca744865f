/** Checks that `examples/workflow/order.ts` gives the outside services keys with which they can ignore a repeated request. */
import { assert } from "@effect/vitest"
import { Deferred, Effect, Layer, Logger } from "effect"
import { DgenWorkflow, MemoryBackend, Tenant } from "effect-dgen"
import { DurableDeferred } from "effect/workflow"
import { Approval, Order, OrderWorker, Services } from "../../../examples/workflow/order.ts"
import { itVirtual } from "../../support/itVirtual.ts"

const STEPS = ["reserve stock", "charge the card", "refund the card", "release stock"]

for (const lostStep of STEPS) {
  itVirtual(
    `the saga example does each step once if its worker stops before the answer to "${lostStep}"`,
    () =>
      Effect.gen(function*() {
        const performed = new Map<string, string>()
        const isLost = yield* Deferred.make<void>()
        const perform = Effect.fnUntraced(function*(action: string, key: string) {
          performed.set(key, action)
          if (action.startsWith(lostStep) && (yield* Deferred.succeed(isLost, undefined))) return yield* Effect.never
        })
        const wasPerformed = (key: string) => Effect.sync(() => performed.has(key))
        const worker = OrderWorker.pipe(
          Layer.provide(Layer.succeed(Services, { perform, wasPerformed })),
          Layer.provideMerge(DgenWorkflow.layer())
        )
        const reject = Effect.gen(function*() {
          const executionId = yield* Order.execute({ orderId: "A" }, { discard: true })
          const token = DurableDeferred.tokenFromExecutionId(Approval, { workflow: Order, executionId })
          yield* DurableDeferred.succeed(Approval, { token, value: false })
          yield* Deferred.await(isLost)
        })
        yield* Effect.provide(reject, worker)
        const error = yield* Effect.provide(Effect.flip(Order.execute({ orderId: "A" })), worker)
        assert.strictEqual(error._tag, "Rejected")
        assert.deepStrictEqual([...performed.values()], STEPS.map((step) => `${step} for order A`))
      }).pipe(Effect.provide([Tenant.layer(["orders"]).pipe(Layer.provide(MemoryBackend.layer)), Logger.layer([])]))
  )
}

itVirtual(
  "the saga example refunds a charge whose request has thrown after taking effect",
  () =>
    Effect.gen(function*() {
      const performed = new Map<string, string>()
      const perform = (action: string, key: string) =>
        Effect.suspend(
          () => (performed.set(key, action), action.startsWith("charge") ? Effect.die("reset") : Effect.void)
        )
      const wasPerformed = (key: string) => Effect.sync(() => performed.has(key))
      const worker = OrderWorker.pipe(
        Layer.provide(Layer.succeed(Services, { perform, wasPerformed })),
        Layer.provideMerge(DgenWorkflow.layer())
      )
      yield* Effect.provide(Effect.exit(Order.execute({ orderId: "A" })), worker)
      assert.deepStrictEqual([...performed.values()], STEPS.map((step) => `${step} for order A`))
    }).pipe(Effect.provide([Tenant.layer(["orders"]).pipe(Layer.provide(MemoryBackend.layer)), Logger.layer([])])),
  "10 minutes"
)
