/** Closes the payment of an execution that has ended without the finalizer of `pay`. */
import { Effect, Schema } from "effect"
import { Admin, Tenant } from "effect-dgen"
import { DurableDeferred } from "effect/workflow"
import { isKept, isOpen, Payment, payment } from "./state.ts"

export class CannotClose extends Schema.TaggedError<CannotClose>()("CannotClose", { message: Schema.String }) {}

const readStatus = (token: DurableDeferred.Token) => {
  const { executionId, workflowName } = DurableDeferred.TokenParsed.fromString(token)
  return Admin.workflows.get(workflowName, executionId).pipe(
    Effect.map(({ status }) => status),
    Effect.catchTag("NameNotFound", () => Effect.succeed("removed"))
  )
}

const hasEnded = (status: string) => ["succeeded", "failed", "interrupted", "removed"].includes(status)

/** The payload of the message that `onEnd` sends. */
type Ended = { readonly id: string; readonly outcome: { readonly _tag: string } }

/**
 * Call this in the handler of the execution's `onEnd`, because `workflows give-up`, `terminate` and `remove` can skip
 * the finalizer that closes the payment. It does nothing if that finalizer has settled the payment as `keep` says.
 *
 * Pass `keep: true` if the customer gets the goods. With `keep: false`, the payment is cancelled or refunded.
 */
export const closeAtEndTx = Effect.fnUntraced(function*(
  orderId: string,
  { ended, keep }: { readonly ended: Ended; readonly keep: boolean }
) {
  const state = yield* Payment.stateTx([orderId])
  const current = isKept(state) ? state.kept : state
  // The payment can belong to a later attempt of the same order.
  if (!isOpen(current) || current.executionId !== ended.id) return
  // An operator may have retried the execution while this message about its earlier end was waiting.
  const status = yield* readStatus(current.token)
  if (!hasEnded(status) || (status === "succeeded" && ended.outcome._tag !== "Succeeded")) return
  if (isOpen(state)) return yield* payment.callTx("Close", { id: state.id, keep }, { tuid: [orderId] })
  // The finalizer has kept the money, and a command has then ended the execution before it could succeed.
  if (!keep) yield* payment.callTx("Reverse", undefined, { tuid: [orderId] })
}, Effect.orDie)

/**
 * If the execution has no `onEnd`, run this after `workflows give-up`, `terminate` or `remove`. Until then, you keep
 * the customer's money without an alert, and the order cannot be paid again.
 * A `workflows retry` does the same if it discards the payment's steps, and the execution then opens no other payment.
 *
 * Pass `keep: true` if the customer gets the goods. With `keep: false`, the payment is cancelled or refunded.
 * It returns whether the order had an open payment, and is safe to repeat.
 */
export const closePayment = (orderId: string, { keep }: { readonly keep: boolean }) =>
  Tenant.transact(Effect.gen(function*() {
    const state = yield* Payment.stateTx([orderId])
    if (isKept(state) && !keep) {
      const message = `The payment of the order ${orderId} is already closed, and was kept. Refund it in Stripe.`
      return yield* new CannotClose({ message })
    }
    if (!isOpen(state)) return false
    // An execution that goes on could deliver the goods after this refund.
    if (!hasEnded(yield* readStatus(state.token))) {
      const message = `The execution that takes the payment of the order ${orderId} has not ended. Wait for its end.`
      return yield* new CannotClose({ message })
    }
    yield* payment.callTx("Close", { id: state.id, keep }, { tuid: [orderId] })
    return true
  }))
