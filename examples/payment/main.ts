/** Pays orders through an external payment service and charges each order once. The server is in `server.ts`. */
import { Console, Effect, Layer } from "effect"
import { temporaryTenant } from "../support/temporaryStore.ts"
import { behaviour, Declined, Order, OrderLocked, Payments } from "./server.ts"

const PaymentsTest = Layer.sync(Payments, () => {
  const receipts = new Map<string, string>()
  return {
    charge: (key, cents) =>
      Effect.gen(function*() {
        if (cents > 10_000) return yield* new Declined({ reason: "over the card's limit" })
        const receipt = receipts.get(key) ?? `receipt ${receipts.size + 1} for ${cents} cents`
        receipts.set(key, receipt)
        return receipt
      })
  }
})

const program = Effect.gen(function*() {
  const order = yield* Order.start(behaviour, { tuid: ["order", 1], lockTimeout: "30 seconds" })
  yield* order.castAll([["Add", { cents: 1_500 }], ["Add", { cents: 250 }]])
  yield* Console.log(`before: ${yield* order.call("Status")}`)
  // The user clicks twice. Both calls carry the idempotency key that was generated with the checkout page.
  const click = order.call("Pay", { idempotencyKey: "checkout 4711" })
  const [receipt] = yield* Effect.all([click, click], { concurrency: "unbounded" })
  yield* Console.log(`paid: ${receipt}`)
  yield* Console.log(`after: ${yield* order.call("Status")}`)

  const large = yield* Order.start(behaviour, { tuid: ["order", 2], lockTimeout: "30 seconds" })
  yield* large.cast("Add", { cents: 1_000_000 })
  const declined = yield* Effect.flip(large.call("Pay"))
  yield* Console.log(`the large order is declined: ${declined._tag === "Declined" ? declined.reason : declined._tag}`)
})

await Effect.runPromise(program.pipe(
  Effect.scoped,
  Effect.provide(OrderLocked.pipe(Layer.provide(PaymentsTest))),
  Effect.provide(temporaryTenant("payment"))
))
