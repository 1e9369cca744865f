/** Tests what the HTTP handlers of the checkout example refuse. */
import { assert, it } from "@effect/vitest"
import { ConfigProvider, Effect, Fiber, Logger } from "effect"
import { Tenant } from "effect-dgen"
import { HttpRouter, HttpServerRequest } from "effect/http"
import { Stripe } from "stripe"
import { WEBHOOK_SECRET, webhookRequest } from "../../../../examples/checkout/fakeStripe.ts"
import { Routes } from "../../../../examples/checkout/routes.ts"
import { Order } from "../../../../examples/checkout/shop.ts"
import { onTestClock } from "./processes.ts"
import { errorResponse, NOT_SOLD, ORDER, type Shop, SOLD } from "./shop.ts"

const test = (title: string, steps: (shop: Shop) => Generator<Effect.Effect<unknown, unknown>, void>) =>
  it.live(title, () => onTestClock((shop) => Effect.gen(() => steps(shop))))

const statusOf = <E>(response: Effect.Effect<{ status: number }, E>) => Effect.map(response, ({ status }) => status)

test("another user can neither read, pay nor cancel an order", function*(shop) {
  const secret = yield* shop.place()
  assert.deepStrictEqual(yield* shop.browse("GET", "/client-secret", "eve"), { status: 404, text: "" })
  assert.strictEqual(yield* statusOf(shop.browse("GET", "/client-secret", "")), 401)
  assert.strictEqual(yield* statusOf(shop.browse("GET", "", "eve")), 404)
  assert.strictEqual(yield* statusOf(shop.browse("POST", "/cancel", "eve")), 404)
  assert.strictEqual(yield* statusOf(shop.browse("POST", "", "eve")), 409)
  shop.stripe.confirm(secret, "card")
  yield* shop.assertEnd(SOLD)
})

test("placing an order again opens no second payment, neither before nor after it is paid", function*(shop) {
  const secret = yield* shop.place()
  yield* shop.browse("POST")
  shop.stripe.confirm(secret, "card")
  yield* shop.untilStatus("paid")
  yield* shop.browse("POST")
  assert.strictEqual(yield* statusOf(shop.browse("GET", "/client-secret")), 409)
  yield* shop.assertEnd(SOLD)
  assert.strictEqual(shop.stripe.intents.size, 1)
})

test("a paid order stores the id of the payment that the shop has kept", function*(shop) {
  yield* shop.place()
  yield* shop.browse("POST", "/cancel")
  yield* shop.untilStatus("unpaid")
  const { id } = yield* shop.placeAndPay("card")
  yield* shop.untilStatus("paid")
  assert.strictEqual((yield* shop.run(Tenant.transact(Order.stateTx([ORDER]))))?.paymentId, id)
})

for (const [stripeStatus, status] of [[400, 409], [500, 503]] as const) {
  test(`a request for the secret ends with ${status} if Stripe answers ${stripeStatus}`, function*(shop) {
    let requests = 0
    // The first error lets the request for the secret begin before the checkout ends.
    shop.network = async () => errorResponse(requests++ === 0 ? 500 : stripeStatus)
    yield* shop.browse("POST")
    const response = yield* Effect.forkChild(shop.browse("GET", "/client-secret"))
    yield* shop.wait("1 minute")
    assert.strictEqual(yield* statusOf(Fiber.join(response)), status)
  })
}

test("the webhook refuses a wrong, a missing and an old signature, and a changed body", function*(shop) {
  yield* shop.place()
  const event = { type: "refund.failed", data: { object: { id: "re_1", payment_intent: "pi_1" } } }
  const payload = JSON.stringify(event)
  const old = Stripe.webhooks.generateTestHeaderString({ payload, secret: WEBHOOK_SECRET, timestamp: 1 })
  const requests = [
    webhookRequest(event, "whsec_guessed"),
    new Request(webhookRequest(event), { method: "POST", headers: {} }),
    new Request(webhookRequest(event), { method: "POST", headers: { "stripe-signature": old } }),
    new Request(webhookRequest({}), { method: "POST", body: payload })
  ]
  for (const request of requests) assert.strictEqual(yield* statusOf(shop.send(request)), 400)
  yield* shop.assertEnd(NOT_SOLD)
})

test("a wrong webhook secret causes one warning a minute, without a secret or the body", function*(shop) {
  const lines: Array<string> = []
  const logger = Logger.map(Logger.formatJson, (line) => void lines.push(line))
  const config = ConfigProvider.layer(ConfigProvider.fromUnknown({ STRIPE_WEBHOOK_SECRET: WEBHOOK_SECRET }))
  yield* shop.run(Effect.scoped(Effect.gen(function*() {
    const handle = yield* Effect.provide(HttpRouter.toHttpEffect(Routes), config)
    const post = (secret: string) => {
      const request = HttpServerRequest.fromWeb(webhookRequest({ type: "ping", text: "private" }, secret))
      return handle.pipe(
        Effect.provideService(HttpServerRequest.HttpServerRequest, request),
        Effect.provide(Logger.layer([logger]))
      )
    }
    yield* post(WEBHOOK_SECRET)
    assert.isEmpty(lines)
    for (let count = 0; count < 20; count++) yield* post("whsec_other")
    assert.lengthOf(lines, 1)
    yield* shop.wait("2 minutes")
    yield* post("whsec_other")
  })))
  assert.lengthOf(lines, 2)
  assert.match(lines[0]!, /STRIPE_WEBHOOK_SECRET.*"level":"WARN"/)
  assert.notMatch(lines.join(), /whsec_|private/)
})

it.effect.each([{}, { STRIPE_WEBHOOK_SECRET: "" }])(
  "the routes do not start with the variables %j",
  (env) =>
    Effect.gen(function*() {
      const build = Effect.provide(
        HttpRouter.toHttpEffect(Routes),
        ConfigProvider.layer(ConfigProvider.fromEnv({ env }))
      )
      assert.include((yield* Effect.flip(build)).message, "STRIPE_WEBHOOK_SECRET")
    })
)
