/** Stripe's webhook. An event can arrive twice, late, out of order or never. */
import { ByteSize, Config, Effect, Layer, Option, Redacted } from "effect"
import { Tenant } from "effect-dgen"
import { HttpIncomingMessage, HttpRouter, type HttpServerRequest, HttpServerResponse } from "effect/http"
import { DurableDeferred } from "effect/workflow"
import { Stripe } from "stripe"
import { alert } from "./alerts.ts"
import { isOpen, Paid, Payment } from "./state.ts"

const endWait = Effect.fnUntraced(function*({ id, metadata }: Stripe.PaymentIntent) {
  const orderId = metadata["orderId"]
  if (orderId === undefined) return
  const state = yield* Tenant.transact(Payment.stateTx([orderId]))
  // Another payment can have the same order id, for example one of another environment that shares the Stripe account.
  if (!isOpen(state) || state.id !== id) return
  yield* DurableDeferred.succeed(Paid(id), { token: state.token, value: undefined })
})

/**
 * Handles an event whose signature has been checked. Subscribe your endpoint to these four types.
 *
 * `payment_intent.payment_failed` is left out because it is not final: the customer can still pay with another card.
 */
export const onStripeEvent = Effect.fnUntraced(function*(event: Stripe.Event) {
  switch (event.type) {
    case "payment_intent.succeeded":
    case "payment_intent.amount_capturable_updated":
      return yield* endWait(event.data.object)
    // These two can come weeks after the execution has ended, so no workflow notices them. A debit that fails
    // after its success is a dispute too.
    case "refund.failed":
    case "charge.dispute.created": {
      const { id, payment_intent } = event.data.object
      yield* alert(
        id,
        `Stripe reports ${event.type} for the payment ${payment_intent}.\n` +
          "Look at that payment in Stripe first. Repay nothing by hand if it is disputed, or has another refund."
      )
    }
  }
})

// The SDK's error contains the request's body, so the warning leaves that error out.
const INVALID_SIGNATURE = "A request to the webhook was refused, because its signature is invalid. " +
  "If Stripe has sent it, each paid order waits for up to 30 minutes, and disputes cause no alert. " +
  "Check STRIPE_WEBHOOK_SECRET."

const handleRequest = Effect.fnUntraced(function*(
  request: HttpServerRequest.HttpServerRequest,
  secret: string,
  warn: Effect.Effect<void>
) {
  // The signature covers the exact text, so do not parse the body first. Anyone can send a body, so limit its size.
  const body = yield* Effect.provideService(request.text, HttpIncomingMessage.MaxBodySize, ByteSize.megabytes(1))
  const signature = request.headers["stripe-signature"] ?? ""
  const event = yield* Effect.option(Effect.try(() => Stripe.webhooks.constructEvent(body, signature, secret)))
  if (Option.isNone(event)) {
    yield* warn
    return HttpServerResponse.text("The signature is invalid.", { status: 400 })
  }
  // If this fails, the answer has the status 500, and Stripe sends the event again.
  yield* onStripeEvent(event.value)
  return HttpServerResponse.empty()
})

/** Serves `POST /webhook`. Without `STRIPE_WEBHOOK_SECRET`, this layer fails, so the process does not start. */
export const WebhookRoute = Layer.unwrap(Effect.gen(function*() {
  const secret = yield* Config.Redacted("STRIPE_WEBHOOK_SECRET")
  // Anyone can send an invalid signature, so the warning is logged at most once a minute.
  const warn = yield* Effect.cachedWithTTL(Effect.logWarning(INVALID_SIGNATURE), "1 minute")
  return HttpRouter.add("POST", "/webhook", (request) => handleRequest(request, Redacted.value(secret), warn))
}))
