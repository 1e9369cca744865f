/** An operator's script. Run it for an order after `workflows give-up`, `terminate` or `remove`. */
import { NodeRuntime } from "@effect/platform-node"
import { Console, Effect } from "effect"
import { Tenant } from "effect-dgen"
import { Store } from "./app.ts"
import { CannotClose, closePayment } from "./payment/close.ts"
import { Order } from "./shop.ts"

const orderId = process.argv[3] ?? ""

Effect.gen(function*() {
  const order = yield* Tenant.transact(Order.stateTx([orderId]))
  if (!order) return yield* new CannotClose({ message: `There is no order "${orderId}". Check its id and the store.` })
  if (order.status === "paying") {
    return yield* new CannotClose({ message: `The checkout of the order ${orderId} has not ended. Wait for its end.` })
  }
  // The shop ships exactly the orders that have the status "paid".
  const keep = order.status === "paid"
  const wasOpen = yield* closePayment(orderId, { keep })
  yield* Console.log(
    wasOpen ? `The payment will be ${keep ? "kept" : "given back"}.` : "The order has no open payment."
  )
}).pipe(Effect.provide(Store), NodeRuntime.runMain)
