/** The repair for an execution that has ended without the finalizer of `pay`. */
import { Effect, Schema } from "effect"
import { Admin, Tenant } from "effect-dgen"
import { DurableDeferred } from "effect/workflow"
import { isOpen, Payment, payment } from "./state.ts"

export class CannotClose extends Schema.TaggedError<CannotClose>()("CannotClose", { message: Schema.String }) {}

const hasEnded = (token: DurableDeferred.Token) => {
  const { executionId, workflowName } = DurableDeferred.TokenParsed.fromString(token)
  return Admin.workflows.get(workflowName, executionId).pipe(
    Effect.map(({ status }) => status === "succeeded" || status === "failed" || status === "interrupted"),
    // The execution has been removed.
    Effect.catchTag("NameNotFound", () => Effect.succeed(true))
  )
}

/**
 * Run this after `workflows give-up`, `terminate` or `remove`, which can skip the finalizer that closes the payment.
 * Until then, you keep the customer's money without an alert, and the order cannot be paid again.
 * A `workflows retry` does the same if it discards the payment's steps, and the execution then opens no other payment.
 *
 * Pass `keep: true` if the customer gets the goods. With `keep: false`, the payment is cancelled or refunded.
 * It returns whether the order had an open payment, and is safe to repeat.
 */
export const closePayment = (orderId: string, { keep }: { readonly keep: boolean }) =>
  Tenant.transact(Effect.gen(function*() {
    const state = yield* Payment.stateTx([orderId])
    if (state === "paid" && !keep) {
      const message = `The payment of the order ${orderId} is already closed, and was kept. Refund it in Stripe.`
      return yield* new CannotClose({ message })
    }
    if (!isOpen(state)) return false
    // An execution that goes on could deliver the goods after this refund.
    if (!(yield* hasEnded(state.token))) {
      const message = `The execution that takes the payment of the order ${orderId} has not ended. Wait for its end.`
      return yield* new CannotClose({ message })
    }
    yield* payment.callTx("Close", { id: state.id, keep }, { tuid: [orderId] })
    return true
  }))
