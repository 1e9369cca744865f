/**
 * A payment that the customer makes in the browser, by card, with 3-D Secure or by SEPA debit. The workflow sends no
 * charge. It only opens a PaymentIntent, which is Stripe's record of a payment, and waits.
 *
 * This folder needs no idempotency key and no search, because of two rules of Stripe:
 *
 * 1. A PaymentIntent that nobody has confirmed moves no money. The browser gets its secret only after its id is stored,
 *    so one that a crash or a lost answer leaves behind is never paid.
 * 2. A PaymentIntent is paid, captured and refunded in full at most once. So those requests can be repeated.
 *
 * `confirm: true`, as for a saved card, escapes the first rule, and a partial refund escapes the second. For those, use
 * `DgenWorkflow.compensable`.
 *
 * To use the folder, provide `StripeLive`, serve `WebhookRoute`, and run `PaymentHost`, `SettlementWorker` and a
 * worker of `Alerts`. Call `closeAtEndTx` in the handler of the execution's `onEnd`. The folder has been tested only
 * against an imitation of Stripe, so try it in a sandbox first.
 */
import { Effect, Exit, Option, Stream } from "effect"
import { DgenWorkflow } from "effect-dgen"
import { DurableClock, DurableDeferred, Workflow, WorkflowEngine } from "effect/workflow"
import type { Stripe } from "stripe"
import { isOpen, Paid, Payment, payment } from "./state.ts"
import { callStripe, NotPaid, stripeActivity } from "./stripe.ts"

type Params = Pick<Stripe.PaymentIntentCreateParams, "amount" | "currency" | "customer" | "capture_method">

/**
 * Call this in the workflow's function. It returns the PaymentIntent's id when the customer has paid, and otherwise
 * fails with `NotPaid`. You keep the money only if it has returned and the execution succeeds. In every other case, the
 * payment is cancelled or refunded. Do not call it in a child workflow, which keeps the money even if its parent fails.
 *
 * An order has only one payment, so give each part of a price its own `orderId`, such as "7/deposit".
 */
export const pay = Effect.fnUntraced(function*(orderId: string, params: Params) {
  const id = yield* createPaymentIntent(orderId, params)

  // The finalizer is in place before the browser can pay. A successful execution alone does not mean "paid", because
  // the workflow may have caught `NotPaid`.
  let isPaid = false
  yield* Workflow.addFinalizer((exit) =>
    DgenWorkflow.activityTx({
      name: `settle ${orderId}`,
      execute: payment.callTx("Close", { id, keep: isPaid && Exit.isSuccess(exit) }, { tuid: [orderId] })
    })
  )

  // From this commit on, `clientSecret` gives the payment to the browser.
  const { executionId } = yield* WorkflowEngine.WorkflowInstance
  const token = yield* DurableDeferred.token(Paid(id))
  yield* DgenWorkflow.activityTx({
    name: `show ${orderId}`,
    error: NotPaid,
    execute: payment.callTx("Open", { id, token, executionId }, { tuid: [orderId] })
  })

  yield* awaitPayment(orderId, id)
  isPaid = true
  return id
})

const createPaymentIntent = (orderId: string, params: Params) =>
  stripeActivity(`open ${orderId}`, async (stripe) => {
    const { id } = await stripe.paymentIntents.create({
      ...params,
      // Add only methods that can be refunded, and that need nothing from the customer after the deadline.
      allowed_payment_method_types: ["card", "sepa_debit"],
      // The webhook finds the order by this id.
      metadata: { orderId },
      // This request may be repeated, so it must not move money, whatever `params` contains.
      confirm: false
    })
    return id
  })

const awaitPayment = Effect.fnUntraced(function*(orderId: string, id: string) {
  // The webhook only ends the wait. What has happened is read from Stripe, so a lost webhook costs only time.
  const deadline = DurableClock.sleep({ name: `deadline ${orderId}`, duration: "30 minutes" })
  yield* Effect.race(DurableDeferred.await(Paid(id)), deadline)

  for (let round = 1;; round++) {
    const status = yield* stripeActivity(`read ${orderId} ${round}`, async (stripe) => {
      const intent = await stripe.paymentIntents.retrieve(id, { expand: ["latest_charge"] })
      // Your staff may have refunded a customer who was tired of waiting. The status then still says "succeeded".
      const isRefunded = typeof intent.latest_charge === "object" && intent.latest_charge?.refunded
      return intent.status === "succeeded" && isRefunded ? "refunded" : intent.status
    })
    // "requires_capture" means that the money is held. It is captured when the execution has succeeded.
    if (status === "succeeded" || status === "requires_capture") return
    if (status !== "processing") return yield* new NotPaid({ reason: `The payment has the status ${status}` })
    // The customer has paid in time by bank debit, which takes days to succeed or fail.
    yield* DurableClock.sleep({ name: `debit ${orderId} ${round}`, duration: "6 hours" })
  }
})

/**
 * Waits until the order has an open payment, and returns the secret with which the browser confirms that payment. After
 * a decline, the browser can try another card with the same secret.
 *
 * Check first that the order is the user's. An order that has ended has no open payment, so race this with the
 * order's end, and give it a timeout.
 */
export const clientSecret = Effect.fnUntraced(function*(orderId: string) {
  const { changes } = yield* Payment.client({ tuid: [orderId] })
  const { id } = Option.getOrThrow(yield* Stream.runHead(Stream.filter(changes, isOpen)))
  // The secret is read from Stripe each time, so that it is in neither the store nor the execution's history.
  const { client_secret } = yield* callStripe((stripe) => stripe.paymentIntents.retrieve(id))
  return client_secret
})
