/** One execution per invoice. It tries a declined card again every three days, which is called dunning. */
import { Context, Effect, Schedule, Schema } from "effect"
import { DgenWorkflow } from "effect-dgen"
import { Activity, DurableClock } from "effect/workflow"
import { Invoice, Subscription } from "./definitions.ts"

const ROUNDS = 3

/** The payment provider. It repeats its first answer for each idempotency key, even a decline. */
export class Payments extends Context.Service<Payments, {
  readonly charge: (key: string, customer: string, cents: number) => Effect.Effect<"paid" | "declined", "unavailable">
}>()("examples/Payments") {}

/**
 * A request without an answer may have charged the card, so it is repeated with the same key, even after a cancellation.
 * The retries end after 17 hours, because a provider may forget a key after a day.
 */
const charge = (name: string, customer: string, cents: number) =>
  Activity.make({
    name,
    success: Schema.Literals(["paid", "declined"]),
    error: Schema.Literal("unavailable"),
    execute: Effect.gen(function*() {
      const payments = yield* Payments
      return yield* payments.charge(yield* DgenWorkflow.idempotencyKey(name), customer, cents)
    }).pipe(Effect.timeoutOrElse({ duration: "30 seconds", orElse: () => Effect.fail("unavailable" as const) }))
  }).pipe(Activity.retry({ schedule: Schedule.exponential("1 minute"), times: 10 }))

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
    if (answer === "paid") return "paid"
    yield* DgenWorkflow.activityTx({ name: `report ${round}`, execute: Subscription.castTx("Declined", { tuid }) })
    if (round < ROUNDS) yield* DurableClock.sleep({ name: `wait ${round}`, duration: "3 days" })
  }
  return "unpaid"
}))
