/** Plays a few customers against the shop's HTTP handlers and a fake Stripe, in virtual time and without a network. */
import { ConfigProvider, Console, type Duration, Effect, Layer, Logger } from "effect"
import { DgenWorkflow } from "effect-dgen"
import { DgenTest } from "effect-dgen/testing"
import { HttpRouter, HttpServerRequest, HttpServerResponse } from "effect/http"
import { TestClock } from "effect/testing"
import { Workers } from "./app.ts"
import { centsPaid, connect, FakeStripe, type Intent, WEBHOOK_SECRET, webhookRequest } from "./fakeStripe.ts"
import { StripeApi } from "./payment/stripe.ts"
import { Routes } from "./routes.ts"
import { OrderHost } from "./shop.ts"

const stripe = new FakeStripe()

const send = Effect.fnUntraced(function*(request: Request) {
  const handle = yield* HttpRouter.toHttpEffect(Routes)
  return yield* Effect.provideService(handle, HttpServerRequest.HttpServerRequest, HttpServerRequest.fromWeb(request))
}, Effect.scoped)

const browse = (method: "GET" | "POST", path: string) =>
  send(new Request(`http://shop${path}`, { method, headers: { "x-user": "ada" } }))

const getJson = <A>(path: string) =>
  Effect.flatMap(
    browse("GET", path),
    (response) => Effect.promise(() => HttpServerResponse.toWeb(response).json() as Promise<A>)
  )

/** Delivers Stripe's events, and lets the shop work for this time. */
const wait = Effect.fnUntraced(function*(duration: Duration.Input) {
  for (const event of stripe.events.splice(0)) yield* send(webhookRequest(event))
  yield* DgenTest.awaitIdle({ timeout: "1 minute" })
  yield* TestClock.adjust(duration)
  yield* DgenTest.awaitIdle({ timeout: "1 minute" })
})

/** Places an order, and returns the secret with which the browser pays. */
const place = Effect.fnUntraced(function*(orderId: number, story: string) {
  yield* Console.log(`order ${orderId}: ${story}`)
  yield* browse("POST", `/orders/${orderId}`)
  return (yield* getJson<{ clientSecret: string }>(`/orders/${orderId}/client-secret`)).clientSecret
})

const printEnd = Effect.fnUntraced(function*(intent: Intent) {
  yield* wait("1 hour")
  const { status } = yield* getJson<{ status: string }>(`/orders/${intent.metadata.orderId}`)
  const payment = intent.refunded > 0 ? "refunded" : intent.dispute ? "disputed" : intent.status
  yield* Console.log(`  order: ${status}, payment: ${payment}, the customer has paid ${centsPaid(intent) / 100} euros`)
})

const program = Effect.gen(function*() {
  const secret = yield* place(1, "a card is declined, and a second card works")
  stripe.confirm(secret, "declined card")
  yield* wait("1 minute")
  yield* printEnd(stripe.confirm(secret, "card"))

  const late = stripe.confirm(yield* place(2, "3-D Secure is completed after the deadline"), "card with 3-D Secure")
  yield* wait("30 minutes")
  stripe.authenticate(late)
  yield* printEnd(late)

  const debit = stripe.confirm(yield* place(3, "the order is cancelled while its debit is processing"), "debit")
  yield* browse("POST", "/orders/3/cancel")
  yield* wait("1 hour")
  stripe.endDebit(debit, "succeeds")
  yield* printEnd(debit)

  const unreported = stripe.confirm(yield* place(4, "the webhook never comes"), "card")
  stripe.events.length = 0
  yield* printEnd(unreported)

  const disputed = stripe.confirm(yield* place(5, "the customer disputes the payment"), "card")
  yield* wait("20 days")
  stripe.setDispute(disputed, "open")
  yield* printEnd(disputed)
})

const App = Layer.merge(Workers, OrderHost).pipe(
  Layer.provideMerge(DgenWorkflow.layer()),
  Layer.provideMerge(Layer.succeed(StripeApi, connect(stripe.fetch))),
  Layer.provideMerge(ConfigProvider.layer(ConfigProvider.fromUnknown({ STRIPE_WEBHOOK_SECRET: WEBHOOK_SECRET }))),
  Layer.provideMerge(DgenTest.layer()),
  Layer.provideMerge(TestClock.layer()),
  // The engine would log each checkout that fails.
  Layer.provide(Logger.layer([]))
)

await Effect.runPromise(Effect.provide(program, App))
