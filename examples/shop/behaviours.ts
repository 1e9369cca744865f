/**
 * The handlers of the shop's servers. `Order` and `Stock` communicate through casts that are committed together with
 * the sender's state. An order therefore never waits for a reservation that was not requested, and stock is never
 * reserved for an order that has no record of it.
 */
import { Effect, Exit } from "effect"
import { DgenServer } from "effect-dgen"
import { CANCEL_AFTER, totalCents, Mails, Order, type OrderState, REMIND_AFTER, Stock } from "./definitions.ts"
import { Bank } from "./externalServices.ts"
import { NotPayable, orderAddress, stockAddress } from "./protocols.ts"

export const stock = Stock.behaviour({
  init: Effect.succeed({ left: 0, kept: {} }),
  handlers: {
    Deliver: ({ pieces }, state) => DgenServer.noReply({ ...state, left: state.left + pieces }),
    Keep: Effect.fnUntraced(function*({ order, pieces }, state) {
      const enough = pieces <= state.left
      yield* Effect.orDie(Order.castTx("Answer", { enough }, orderAddress(order)))
      return DgenServer.noReply(
        enough ? { left: state.left - pieces, kept: { ...state.kept, [order]: pieces } } : state
      )
    }),
    GiveBack: ({ order }, state) => {
      const { [order]: pieces = 0, ...kept } = state.kept
      return DgenServer.noReply({ left: state.left + pieces, kept })
    }
  }
})

/** Adds an email job in the current transaction. */
const mail = ({ mail, number }: OrderState, kind: string, text: string) =>
  Effect.orDie(Mails.add([number, kind], { to: mail, text: `Order ${number}: ${text}` }, { ifExists: "ignore" }))

/** Sets or replaces the timer that cancels the order, and returns `noReply(state)`. */
const cancelLater = (state: OrderState) =>
  Effect.as(
    Effect.orDie(Order.castLaterSelfTx("Cancel", { delay: CANCEL_AFTER, id: "cancel" })),
    DgenServer.noReply(state)
  )

export const order = Order.behaviour({
  init: ({ tuid }) =>
    Effect.succeed({ number: String(tuid[1]), status: "new", article: "", pieces: 0, mail: "", waiting: [] }),
  handlers: {
    // `Place` is idempotent: a caller that retries gets the order's status and reserves nothing more.
    Place: Effect.fnUntraced(function*(request, state, { from }) {
      if (state.status !== "new" && state.status !== "asking") return DgenServer.reply(state.status, state)
      if (state.status === "new") {
        const { article, pieces } = request
        yield* Effect.orDie(Stock.castTx("Keep", { order: state.number, pieces }, stockAddress(article)))
      }
      const placed = state.status === "new" ? { ...state, ...request, status: "asking" as const } : state
      return DgenServer.noReply({ ...placed, waiting: [...state.waiting, from] })
    }),
    Look: (_, state) => DgenServer.reply(state.status, state),
    Answer: Effect.fnUntraced(function*({ enough }, state) {
      const status = enough ? "kept" : "soldOut"
      for (const from of state.waiting) yield* Order.replyTo(from, Exit.succeed(status))
      const nextState = { ...state, status, waiting: [] } as const
      if (!enough) return DgenServer.noReply(nextState)
      yield* Effect.orDie(Order.castLaterSelfTx("Remind", { delay: REMIND_AFTER, id: "remind" }))
      return yield* cancelLater(nextState)
    }),
    // The first of two commits locks the order and sets the status to "paying". If the worker crashes, the payment is
    // requeued behind any messages that arrived in the meantime. The status tells their handlers that a payment is in
    // progress.
    Pay: Effect.fnUntraced(function*(_, state) {
      if (state.receipt !== undefined) return DgenServer.reply(state.receipt, state)
      if (state.status !== "kept" && state.status !== "paying") return yield* new NotPayable({ status: state.status })
      return DgenServer.lock({ ...state, status: "paying" as const })
    }),
    Remind: (_, state) => Effect.as(mail(state, "reminder", "payment is due"), DgenServer.noReply(state)),
    Cancel: Effect.fnUntraced(function*(_, state) {
      // The bank may already have charged the card, so postpone the cancellation.
      if (state.status === "paying") return yield* cancelLater(state)
      yield* Effect.orDie(Stock.castTx("GiveBack", { order: state.number }, stockAddress(state.article)))
      yield* mail(state, "end", "cancelled because it was not paid")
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
            DgenServer.noReply({ ...current, status: "kept" as const })
          )
        )
    })
  })
})

const markPaid = Effect.fnUntraced(function*(order: OrderState, receipt: string) {
  yield* Effect.orDie(Order.cancelTimerSelfTx("remind"))
  yield* Effect.orDie(Order.cancelTimerSelfTx("cancel"))
  yield* mail(order, "end", `paid, ${receipt}`)
  return DgenServer.reply(receipt, { ...order, status: "paid" as const, receipt })
})
