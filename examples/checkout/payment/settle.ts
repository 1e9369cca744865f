/**
 * The job that keeps a payment's money or gives it back. It is a job and not a compensation, because it may have to
 * wait for days, and would hold up the execution's other compensations.
 *
 * The job can run any number of times. It reads the status first, and Stripe refuses a second capture, a second
 * cancellation and a second full refund.
 */
import { Cause, DateTime, Effect, Schema } from "effect"
import { Jobs, Tenant } from "effect-dgen"
import { alert, ALERT_FROM_ATTEMPT } from "./alerts.ts"
import { callStripe } from "./stripe.ts"

const Settlement = Schema.Struct({ id: Schema.String, keep: Schema.Boolean })

/** By default, five crashes in a row make a job dead. Its handler sees no crash, so a refund would end without an alert. */
const Settlements = Jobs.make("settle payment", { data: Settlement, maxLostRuns: Infinity })

/** Adds the job for the PaymentIntent `id` in the current transaction. The first decision about a payment stays. */
export const settleTx = (id: string, keep: boolean) =>
  Effect.orDie(Settlements.add(id, { id, keep }, { ifExists: "ignore" }))

/** Replaces the decision to keep the PaymentIntent `id`. The job is the same, so the two decisions never run at once. */
export const reverseTx = (id: string) =>
  Effect.orDie(Settlements.add(id, { id, keep: false }, { ifExists: "resubmit" }))

const refund = (id: string) =>
  // Never add an `amount` here. Stripe accepts a partial refund twice, so a repetition would refund that amount again.
  callStripe((stripe) => stripe.refunds.create({ payment_intent: id })).pipe(
    // An earlier attempt has lost its answer, or your staff have refunded by hand.
    Effect.catchIf(({ code }) => code === "charge_already_refunded", () => Effect.void)
  )

const settle = Effect.fnUntraced(function*(job: Jobs.Job<typeof Settlement.Type>) {
  const { id, keep } = job.data
  const { status } = yield* callStripe((stripe) => stripe.paymentIntents.retrieve(id))
  if (status === "processing") {
    // A bank debit takes days. Until it has succeeded or failed, it cannot be refunded, and rarely be cancelled.
    const scheduledAt = DateTime.add(yield* DateTime.now, { hours: 1 })
    yield* Tenant.transact(Settlements.resubmitJob(job, { scheduledAt }))
  } else if (keep) {
    // With `capture_method: "manual"`, the money is only held. If the hold has expired, this fails and causes an alert.
    if (status !== "succeeded") yield* callStripe((stripe) => stripe.paymentIntents.capture(id))
  } else if (status === "succeeded") {
    yield* refund(id)
  } else if (status !== "canceled") {
    // The browser could still pay, for example by completing 3-D Secure. If it pays just now, the cancellation fails,
    // and the next attempt refunds.
    yield* callStripe((stripe) => stripe.paymentIntents.cancel(id))
  }
})

/**
 * Run this worker beside that of your workflow. A job goes on after its alert, because the cause may pass. For
 * example, Stripe refuses to refund a disputed payment, but you still owe that refund if you win the dispute.
 */
export const SettlementWorker = Settlements.layerWorker((job) =>
  Effect.tapCause(settle(job), (cause) => {
    if (job.attempt < ALERT_FROM_ATTEMPT) return Effect.void
    const { id, keep } = job.data
    return alert(
      id,
      `The payment ${id} cannot be ${keep ? "collected" : "given back"}: ${Cause.squash(cause)}\n` +
        `Its job "settle payment" keeps trying. Remove that job before you settle the payment by hand.`
    )
  })
)
