/**
 * The checkout workflow. It charges the card, and waits for the provider's webhook. If the checkout fails or is
 * interrupted, it cancels the charge.
 */
import { Config, Effect, Layer, Option, Schedule, Schema } from "effect"
import { DgenWorkflow } from "effect-dgen"
import { FetchHttpClient, HttpBody, HttpClient, type HttpClientError, HttpClientResponse } from "effect/http"
import { DurableDeferred } from "effect/workflow"
import { Checkout, NotPaid } from "./show.ts"

/** Whether the card was charged. The webhook completes it. */
export const Paid = DurableDeferred.make("paid", { success: Schema.Boolean })

/** The statuses with which the provider says that it has done nothing. After any other error, it may have charged. */
const REFUSALS = new Set([400, 402])

/** The provider's record of a charge that it has accepted. */
const Charge = Schema.Struct({ id: Schema.String })

/** The provider's answer to cancelling a charge that it has declined, or has already cancelled. */
const NothingToCancel = Schema.Struct({ error: Schema.Literal("nothing to cancel") })

/** Succeeds only for that answer. After any other error, the card may still be charged. */
const acceptNothingToCancel = (error: HttpClientError.HttpClientError) =>
  error.response?.status === 400
    ? Effect.mapError(HttpClientResponse.schemaBodyJson(NothingToCancel)(error.response), () => error)
    : Effect.fail(error)

const charge = Effect.fnUntraced(function*(url: string, order: string, card: string) {
  const http = HttpClient.filterStatusOk(yield* HttpClient.HttpClient)
  const body = HttpBody.jsonUnsafe({ order, card, token: yield* DurableDeferred.token(Paid) })
  yield* DgenWorkflow.compensable({
    name: "charge",
    success: Charge,
    refusal: NotPaid,
    send: (key) =>
      http.post(`${url}/charges`, { body, headers: { "idempotency-key": key } }).pipe(
        Effect.flatMap(HttpClientResponse.schemaBodyJson(Charge)),
        Effect.mapError((error) =>
          error._tag === "HttpClientError" && REFUSALS.has(error.response?.status ?? 0)
            ? new NotPaid({ reason: error.message })
            : error
        )
      ),
    find: (key) =>
      http.get(`${url}/charges`, { urlParams: { key } }).pipe(
        Effect.flatMap(HttpClientResponse.schemaBodyJson(Schema.Array(Charge))),
        Effect.map(Option.fromIterable)
      ),
    compensate: ({ id }, key) =>
      http.post(`${url}/charges/${id}/cancel`, { headers: { "idempotency-key": key } }).pipe(
        Effect.catch(acceptNothingToCancel)
      ),
    timeout: "10 seconds",
    // The seats are blocked meanwhile, so the retries end within a few minutes.
    retry: Schedule.upTo(Schedule.exponential("100 millis"), { times: 10 })
  })
})

export const CheckoutWorker = Layer.unwrap(Effect.map(
  Config.String("PROVIDER_URL"),
  (url) =>
    Checkout.toLayer(Effect.fnUntraced(function*({ card, id, show }) {
      yield* charge(url, `${show}/${id}`, card)
      const paid = yield* Effect.timeoutOption(DurableDeferred.await(Paid), "10 minutes")
      if (Option.isNone(paid)) return yield* new NotPaid({ reason: "the provider has not reported the charge" })
      // A failed payment is final only with this example's fake provider. With Stripe, the customer can still pay with
      // another card. See docs/how-to/payments.md.
      if (!paid.value) return yield* new NotPaid({ reason: "the card was declined" })
    }))
)).pipe(
  Layer.provide(FetchHttpClient.layer),
  // By default, fetch follows a 301 without the body, and sends the card to any address that a 307 names.
  Layer.provide(Layer.succeed(FetchHttpClient.RequestInit, { redirect: "manual" }))
)
