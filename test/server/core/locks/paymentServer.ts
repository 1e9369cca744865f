/**
 * An order that is paid through an external payment service.
 *
 * The request to the service cannot be part of a transaction, so it runs in a locked handler, between two commits. The
 * first commit sets the status to "paying", and the second records the result.
 *
 * If the service's answer is lost, the card may have been charged, and the next `Pay` must repeat the same request. That
 * message can come from a reloaded page, with another id and another idempotency key. So the key for the service is made
 * from the order's state alone, and changes only after a decline, which proves that nothing was charged.
 */
import { Context, Effect, Exit, Schema } from "effect"
import { DgenServer } from "effect-dgen"

/** The external payment service. It repeats its first answer for each idempotency key, even a decline. */
export class Payments extends Context.Service<Payments, {
  readonly charge: (key: string, cents: number) => Effect.Effect<string, Declined>
}>()("test/Payments") {}

export class Declined extends Schema.TaggedError<Declined>()("Declined", { reason: Schema.String }) {}

const OrderState = Schema.Struct({
  number: Schema.String,
  status: Schema.Literals(["open", "paying", "paid"]),
  cents: Schema.Int,
  declines: Schema.Int,
  receipt: Schema.optionalKey(Schema.String)
})
type OrderState = typeof OrderState.Type

export class Order extends DgenServer.Service<Order>()("Order", {
  state: OrderState,
  messages: {
    Add: DgenServer.cast({ payload: { cents: Schema.Int } }),
    Pay: DgenServer.call({ success: Schema.String, error: Declined, locks: true }),
    Status: DgenServer.call({ success: Schema.String })
  }
}) {}

export const behaviour = Order.behaviour({
  init: ({ tuid }) => Effect.succeed({ number: tuid.join("-"), status: "open", cents: 0, declines: 0 }),
  handlers: {
    // The total cannot change once payment has started.
    Add: ({ cents }, state) =>
      DgenServer.noReply(state.status === "open" ? { ...state, cents: state.cents + cents } : state),
    // The first commit locks the order and sets its status. If the order is already paid, the handler returns the
    // receipt.
    Pay: (_, state) =>
      state.receipt === undefined
        ? DgenServer.lock({ ...state, status: "paying" as const })
        : DgenServer.reply(state.receipt, state),
    Status: (_, state) => DgenServer.reply(`${state.status}, ${state.cents} cents`, state)
  }
})

// The locked handler runs between the two commits. It can use any service, and it may run more than once.
export const OrderLocked = Order.layerLocked({
  Pay: Effect.fnUntraced(function*(_, state, { from }) {
    const payments = yield* Payments
    // Add your tenant's name if tenants share an account at the service.
    const key = `${state.number} payment ${state.declines + 1}`
    // The second commit writes the state and the reply, and releases the lock.
    return yield* Effect.match(payments.charge(key, state.cents), {
      onSuccess: (receipt) => DgenServer.reply(receipt, { ...state, status: "paid" as const, receipt }),
      // Failing here would leave the status at "paying", so reopen the order and send the error as the reply.
      onFailure: (declined) =>
        DgenServer.update((current: OrderState) =>
          Effect.as(
            Order.replyTo(from, Exit.fail(declined)),
            DgenServer.noReply({ ...current, status: "open" as const, declines: state.declines + 1 })
          )
        )
    })
  })
})
