/** Requests to Stripe, with a timeout and with retries. */
import { Config, Context, Effect, Layer, Redacted, Schedule, Schema } from "effect"
import { Activity } from "effect/workflow"
import { Stripe } from "stripe"

export class StripeApi extends Context.Service<StripeApi, Stripe>()("StripeApi") {}

/** The client for the real Stripe. Activities and jobs repeat their requests, so the SDK need not. */
export const StripeLive = Layer.effect(
  StripeApi,
  Effect.map(Config.Redacted("STRIPE_SECRET_KEY"), (key) => new Stripe(Redacted.value(key), { maxNetworkRetries: 0 }))
)

/** The workflow must not count on this payment. If the customer pays all the same, the payment is refunded. */
export class NotPaid extends Schema.TaggedError<NotPaid>()("NotPaid", { reason: Schema.String }) {}

/** Stripe has answered with an error. Without a `statusCode`, it has not answered. */
export class RequestFailed extends Schema.TaggedError<RequestFailed>()("RequestFailed", {
  message: Schema.String,
  code: Schema.optional(Schema.String),
  statusCode: Schema.optional(Schema.Int)
}) {}

const toRequestFailed = (error: unknown) =>
  error instanceof Stripe.errors.StripeError
    ? new RequestFailed({ message: error.message, code: error.code, statusCode: error.statusCode })
    : new RequestFailed({ message: String(error) })

/**
 * Sends one request. The SDK takes no `AbortSignal`, so the request can still arrive after the timeout. Use this only
 * for requests that do no harm if they arrive late or twice.
 */
export const callStripe = <A>(call: (stripe: Stripe) => Promise<A>) =>
  StripeApi.use((stripe) => Effect.tryPromise({ try: () => call(stripe), catch: toRequestFailed })).pipe(
    Effect.timeoutOrElse({
      duration: "30 seconds",
      orElse: () => Effect.fail(new RequestFailed({ message: "Stripe has not answered" }))
    })
  )

/**
 * Whether a repetition would fail too, as with an invalid amount. Other errors can pass: someone may correct a wrong
 * API key (401, 403 or 404), and a rate limit ends. A rate limit normally has the status 429, but can have 400.
 */
const isRefusal = ({ code, statusCode }: RequestFailed) =>
  (statusCode === 400 || statusCode === 402) && code !== "rate_limit"

/** An activity for a request that is safe to repeat. Unless Stripe refuses it, it is repeated for about a day. */
export const stripeActivity = (name: string, call: (stripe: Stripe) => Promise<string>) =>
  Activity.make({ name, success: Schema.String, error: RequestFailed, execute: callStripe(call) }).pipe(
    Activity.retry({
      schedule: Schedule.jittered(Schedule.min([Schedule.exponential("1 second"), Schedule.spaced("10 minutes")])),
      times: 150,
      while: (error) => !isRefusal(error)
    }),
    Effect.mapError(({ message }) => new NotPaid({ reason: message }))
  )
