/** One execution per invoice. It tries a declined card again every three days, which is called dunning. */
import { Context, Effect, type Option, Schedule, Schema } from "effect"
import { DgenWorkflow } from "effect-dgen"
import { DurableClock } from "effect/workflow"
import { Invoice, Subscription } from "./definitions.ts"

const ROUNDS = 3

const Paid = Schema.TaggedStruct("Paid", { chargeId: Schema.String })
const Answer = Schema.Union([Paid, Schema.TaggedStruct("Declined", {})])

/** The payment provider. For a day, it repeats its first answer for each idempotency key, even a decline. */
export class Payments extends Context.Service<Payments, {
  /** Stores the key with the charge. */
  readonly charge: (key: string, customer: string, cents: number) => Effect.Effect<typeof Answer.Type, Error>
  /** Searches for a successful charge with this key. */
  readonly find: (key: string) => Effect.Effect<Option.Option<typeof Paid.Type>, Error>
  /** Succeeds if the charge is already refunded. */
  readonly refund: (chargeId: string, key: string) => Effect.Effect<void, Error>
}>()("examples/Payments") {}

/**
 * A request without an answer may have charged the card, so it is repeated with the same key, even after a cancellation.
 * The retries take over eight hours. `compensable` repeats no request after twelve, when the provider may have forgotten
 * the key.
 *
 * A decline is a result and not a `refusal`. After an unanswered request, a refusal would count as no answer and stop
 * the invoice.
 */
const charge = (name: string, customer: string, cents: number) =>
  Payments.use((payments) =>
    DgenWorkflow.compensable({
      name,
      success: Answer,
      send: (key) => payments.charge(key, customer, cents),
      find: payments.find,
      compensate: (answer, key) => answer._tag === "Paid" ? payments.refund(answer.chargeId, key) : Effect.void,
      retry: Schedule.upTo(Schedule.exponential("1 minute"), { times: 9 })
    })
  )

export const InvoiceWorker = Invoice.toLayer(Effect.fnUntraced(function*({ plan, subscription }) {
  const tuid = [subscription] as const
  for (let round = 1; round <= ROUNDS; round++) {
    const mayCharge = yield* DgenWorkflow.activityTx({
      name: `check ${round}`,
      success: Schema.Boolean,
      execute: Effect.map(Subscription.stateTx(tuid), (state) => state ? state.status !== "cancelled" : false)
    })
    if (!mayCharge) break
    // Each round has a new name, and so a new key. That is safe because a decline proves that nothing was charged.
    const answer = yield* charge(`charge ${round}`, plan.customer, plan.cents)
    if (answer._tag === "Paid") return "paid"
    yield* DgenWorkflow.activityTx({ name: `report ${round}`, execute: Subscription.castTx("Declined", { tuid }) })
    if (round < ROUNDS) yield* DurableClock.sleep({ name: `wait ${round}`, duration: "3 days" })
  }
  return "unpaid"
}))
