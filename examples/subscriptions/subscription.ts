/** One server per subscription. Only a paid invoice schedules the next renewal, so at most one invoice is open. */
import { DateTime, Effect } from "effect"
import { DgenServer, DgenWorkflow } from "effect-dgen"
import { AlreadyExists, Invoice, NotFound, Subscription } from "./definitions.ts"

/** Each date is counted from the trial's end, so 31 January leads to the end of February, and then to 31 March. */
const scheduleRenewal = (trialEnd: DateTime.Utc, paidMonths: number) =>
  Subscription.castLaterSelfTx("Renew", { id: "renewal", at: DateTime.add(trialEnd, { months: paidMonths }) })

export const SubscriptionHost = Subscription.layerHost(Subscription.behaviour({
  init: Effect.succeed(null),
  handlers: {
    Subscribe: Effect.fnUntraced(function*(plan, state) {
      if (state !== null) return yield* new AlreadyExists()
      const trialEnd = DateTime.add(yield* DateTime.now, { days: 14 })
      yield* scheduleRenewal(trialEnd, 0)
      yield* Subscription.emitSelfTx({ kind: "subscribed" })
      return DgenServer.reply(undefined, { plan, status: "trial", trialEnd, paidMonths: 0 })
    }),
    // An open invoice is not interrupted, because it may be charging. It reads the status before its next charge.
    Cancel: Effect.fnUntraced(function*(_, state) {
      if (state === null) return yield* new NotFound()
      if (state.status === "cancelled") return DgenServer.reply(undefined, state)
      yield* Subscription.cancelTimerSelfTx("renewal")
      yield* Subscription.emitSelfTx({ kind: "cancelled" })
      return DgenServer.reply(undefined, { ...state, status: "cancelled" })
    }),
    Renew: Effect.fnUntraced(function*(_, state, { tuid }) {
      if (state === null) return DgenServer.noReply(state)
      const invoice = { subscription: tuid[0], month: state.paidMonths + 1, plan: state.plan }
      yield* DgenWorkflow.startTx(Invoice, invoice, { onEnd: Subscription.continuation("InvoiceEnded", { tuid }) })
      return DgenServer.noReply(state)
    }),
    Declined: Effect.fnUntraced(function*(_, state) {
      if (state === null || state.status === "cancelled") return DgenServer.noReply(state)
      yield* Subscription.emitSelfTx({ kind: "declined" })
      return DgenServer.noReply({ ...state, status: "pastDue" }, [Subscription.action("Remind", state.plan)])
    }),
    InvoiceEnded: Effect.fnUntraced(function*({ key, outcome }, state) {
      if (state === null) return DgenServer.noReply(state)
      // An operator who interrupts or removes an invoice writes it off.
      const result = outcome._tag === "Succeeded" ? outcome.value : "unpaid"
      yield* Subscription.emitSelfTx({ kind: result, invoice: key })
      const paidMonths = result === "paid" ? state.paidMonths + 1 : state.paidMonths
      if (state.status === "cancelled") return DgenServer.noReply({ ...state, paidMonths })
      if (result === "unpaid") return DgenServer.noReply({ ...state, status: "lapsed" })
      yield* scheduleRenewal(state.trialEnd, paidMonths)
      return DgenServer.noReply({ ...state, status: "active", paidMonths })
    })
  }
}))
