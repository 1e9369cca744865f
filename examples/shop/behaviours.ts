/**
 * The handlers of the shop's servers. `Order` and `Stock` communicate through casts that are committed together with
 * the sender's state. An order therefore never waits for a reservation that was not requested, and stock is never
 * reserved for an order that has no record of it.
 */
import { Effect, Exit } from "effect"
import { DgenServer } from "effect-dgen"
import { CANCEL_AFTER, Mails, Order, type OrderState, REMIND_AFTER, Stock, totalCents } from "./definitions.ts"
import { Bank } from "./externalServices.ts"
import { NotPayable, orderAddress, stockAddress } from "./protocols.ts"

export const stock = Stock.behaviour({
  init: Effect.succeed({ available: 0, reserved: {} }),
  handlers: {
    Deliver: ({ quantity }, state) => DgenServer.noReply({ ...state, available: state.available + quantity }),
    Reserve: Effect.fnUntraced(function*({ order, quantity }, state) {
      const inStock = quantity <= state.available
      yield* Order.castTx("ReservationResult", { inStock }, orderAddress(order))
      return DgenServer.noReply(
        inStock ? { available: state.available - quantity, reserved: { ...state.reserved, [order]: quantity } } : state
      )
    }),
    Release: ({ order }, state) => {
      const { [order]: quantity = 0, ...reserved } = state.reserved
      return DgenServer.noReply({ available: state.available + quantity, reserved })
    }
  }
})

/** Adds an email job in the current transaction. */
const addEmail = ({ email, number }: OrderState, kind: string, text: string) =>
  Mails.add([number, kind], { to: email, text: `Order ${number}: ${text}` }, { ifExists: "ignore" })

/** Sets or replaces the timer that cancels the order, and returns `noReply(state)`. */
const cancelLater = (state: OrderState) =>
  Effect.as(
    Order.castLaterSelfTx("Cancel", { delay: CANCEL_AFTER, id: "cancel" }),
    DgenServer.noReply(state)
  )

export const order = Order.behaviour({
  init: ({ tuid }) =>
    Effect.succeed({ number: String(tuid[1]), status: "new", article: "", quantity: 0, email: "", waiting: [] }),
  handlers: {
    // `Place` is idempotent: a caller that retries gets the order's status and reserves nothing more.
    Place: Effect.fnUntraced(function*(request, state, { from }) {
      if (state.status !== "new" && state.status !== "reserving") return DgenServer.reply(state.status, state)
      if (state.status === "new") {
        const { article, quantity } = request
        yield* Stock.castTx("Reserve", { order: state.number, quantity }, stockAddress(article))
      }
      const placed = state.status === "new" ? { ...state, ...request, status: "reserving" as const } : state
      return DgenServer.noReply({ ...placed, waiting: [...state.waiting, from] })
    }),
    GetStatus: (_, state) => DgenServer.reply(state.status, state),
    ReservationResult: Effect.fnUntraced(function*({ inStock }, state) {
      const status = inStock ? "reserved" : "soldOut"
      for (const from of state.waiting) yield* Order.replyTo(from, Exit.succeed(status))
      const nextState = { ...state, status, waiting: [] } as const
      if (!inStock) return DgenServer.noReply(nextState)
      yield* Order.castLaterSelfTx("Remind", { delay: REMIND_AFTER, id: "remind" })
      return yield* cancelLater(nextState)
    }),
    // The first of two commits locks the order and sets the status to "paying". If the worker crashes, the payment is
    // requeued behind any messages that arrived in the meantime. The status tells their handlers that a payment is in
    // progress.
    Pay: Effect.fnUntraced(function*(_, state) {
      if (state.receipt !== undefined) return DgenServer.reply(state.receipt, state)
      if (state.status !== "reserved" && state.status !== "paying") {
        return yield* new NotPayable({ status: state.status })
      }
      return DgenServer.lock({ ...state, status: "paying" as const })
    }),
    Remind: (_, state) => Effect.as(addEmail(state, "reminder", "payment is due"), DgenServer.noReply(state)),
    Cancel: Effect.fnUntraced(function*(_, state) {
      // The bank may already have charged the card, so postpone the cancellation.
      if (state.status === "paying") return yield* cancelLater(state)
      yield* Stock.castTx("Release", { order: state.number }, stockAddress(state.article))
      yield* addEmail(state, "end", "cancelled because it was not paid")
      return DgenServer.noReply({ ...state, status: "cancelled" as const })
    })
  }
})

// The locked handler runs between the two commits and may run more than once. The bank deduplicates by order number.
export const orderLocked = Order.layerLocked({
  Pay: Effect.fnUntraced(function*({ card }, state, { from }) {
    const bank = yield* Bank
    return yield* Effect.match(bank.charge(state.number, totalCents(state), card), {
      onSuccess: (receipt) => DgenServer.update((current: OrderState) => markPaid(current, receipt)),
      // Failing here would leave the status at "paying", so reset the status and send the error as the reply.
      onFailure: (declined) =>
        DgenServer.update((current: OrderState) =>
          Effect.as(
            Order.replyTo(from, Exit.fail(declined)),
            DgenServer.noReply({ ...current, status: "reserved" as const })
          )
        )
    })
  })
})

const markPaid = Effect.fnUntraced(function*(order: OrderState, receipt: string) {
  yield* Order.cancelTimerSelfTx("remind")
  yield* Order.cancelTimerSelfTx("cancel")
  yield* addEmail(order, "end", `paid, ${receipt}`)
  return DgenServer.reply(receipt, { ...order, status: "paid" as const, receipt })
})
