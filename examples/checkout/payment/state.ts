/**
 * One server per order remembers the order's payment. It lets an order have only one payment at a time, and shows that
 * payment to the HTTP handlers. Its handlers run in their caller's transaction.
 */
import { Effect, Schema } from "effect"
import { DgenServer } from "effect-dgen"
import { DurableDeferred } from "effect/workflow"
import { reverseTx, settleTx } from "./settle.ts"
import { NotPaid } from "./stripe.ts"

/** Ends the wait for the PaymentIntent `id`. The name has the id, so that one payment cannot end the wait for another. */
export const Paid = (id: string) => DurableDeferred.make(`paid ${id}`)

/** A payment that is not settled yet: its PaymentIntent's id, the token of `Paid`, and the execution that waits. */
const OpenPayment = Schema.Struct({ id: Schema.String, token: DurableDeferred.Token, executionId: Schema.String })
export const isOpen = Schema.is(OpenPayment)

/** A payment whose money the shop keeps. */
const KeptPayment = Schema.Struct({ kept: OpenPayment })
export const isKept = Schema.is(KeptPayment)

export class Payment extends DgenServer.Service<Payment>()("Payment", {
  hosted: true,
  state: Schema.Union([Schema.Literal("unpaid"), OpenPayment, KeptPayment]),
  messages: {
    Open: DgenServer.call({ payload: OpenPayment, error: NotPaid, transactional: true }),
    Close: DgenServer.call({ payload: { id: Schema.String, keep: Schema.Boolean }, transactional: true }),
    Reverse: DgenServer.call({ transactional: true })
  }
}) {}

export const payment = Payment.behaviour({
  init: Effect.succeed("unpaid"),
  handlers: {
    Open: Effect.fnUntraced(function*(next, state) {
      // Otherwise a second execution for the same order could make the customer pay twice.
      if (isKept(state) || (isOpen(state) && state.executionId !== next.executionId)) {
        return yield* new NotPaid({ reason: "The order has another payment" })
      }
      // An operator's retry has discarded the step that opened the earlier payment, so no finalizer will close that one.
      if (isOpen(state) && state.id !== next.id) yield* settleTx(state.id, false)
      return DgenServer.reply(undefined, next)
    }),
    Close: Effect.fnUntraced(function*({ id, keep }, state) {
      yield* settleTx(id, keep)
      // A payment that `Open` has refused is closed too. That must not change the state of the order's other payment.
      if (!isOpen(state) || state.id !== id) return DgenServer.reply(undefined, state)
      return DgenServer.reply(undefined, keep ? { kept: state } : "unpaid")
    }),
    Reverse: Effect.fnUntraced(function*(_, state) {
      if (!isKept(state)) return DgenServer.reply(undefined, state)
      yield* reverseTx(state.kept.id)
      return DgenServer.reply(undefined, "unpaid")
    })
  }
})

/** No message waits for this host. But without it, `deploy check` finds no code for the stored payments. */
export const PaymentHost = Payment.layerHost(payment)
