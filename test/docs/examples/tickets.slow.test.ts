/** Tests the shows and the checkout of `examples/tickets` in virtual time. */
import { assert } from "@effect/vitest"
import { ConfigProvider, Effect, Exit, Layer, Schema } from "effect"
import { Admin, DgenWorkflow, Tenant } from "effect-dgen"
import { FetchHttpClient } from "effect/http"
import { CheckoutWorker, Paid } from "../../../examples/tickets/checkout.ts"
import { Order } from "../../../examples/tickets/order.ts"
import { Booking, Checkout, Show, show } from "../../../examples/tickets/show.ts"
import { type Behaviour, makeProvider, PROVIDER_URL } from "../fakeProvider.ts"
import { payloadsOf, scenario } from "../scenario.ts"

const openShop = Effect.fnUntraced(function*(...script: ReadonlyArray<Behaviour>) {
  const provider = yield* makeProvider(...script)
  yield* Layer.build(Layer.provide(Layer.merge(Show.layerHost(show), CheckoutWorker), [
    DgenWorkflow.layer(),
    Layer.succeed(FetchHttpClient.Fetch, provider.fetch),
    ConfigProvider.layer(ConfigProvider.fromUnknown({ PROVIDER_URL }))
  ]))
  return { hamlet: yield* Show.client({ tuid: ["hamlet"] }), provider }
})

/** Starts Ada's checkout. `end` waits for its last step, and returns what she then has. */
const buy = Effect.fnUntraced(function*(...script: ReadonlyArray<Behaviour>) {
  const { hamlet, provider } = yield* openShop(...script)
  const id = yield* hamlet.call("Hold", { user: "ada", seats: [1] })
  yield* hamlet.call("Buy", { user: "ada", id, card: "good" })
  const executionId = yield* Checkout.executionId({ show: "hamlet", id, card: "good" })
  const report = (paid: boolean) =>
    Effect.suspend(() => {
      const { token } = JSON.parse(provider.charges[0]!.body)
      return Tenant.transact(DgenWorkflow.completeTx(Paid, { token, exit: Exit.succeed(paid) }))
    })
  const end = Effect.gen(function*() {
    yield* Effect.sleep("15 minutes")
    const order = yield* Tenant.transact(Order.stateTx(["ada", "hamlet", id]))
    const seats = (yield* hamlet.state)!.map(({ status }) => status)
    return { order: order?.status, seats, charged: provider.charged() } as object
  })
  return { end, executionId, provider, report }
})

const SOLD = { order: "paid", seats: ["sold"], charged: 1 }
const RELEASED = { order: "failed", seats: [], charged: 0 }

const refusal = <A, R>(call: Effect.Effect<A, { _tag: string }, R>) => Effect.map(Effect.flip(call), ({ _tag }) => _tag)

scenario("a hold keeps its seats for its user, until it expires", function*() {
  const { hamlet } = yield* openShop("accepts")
  const id = yield* hamlet.call("Hold", { user: "ada", seats: [1, 2] })
  assert.strictEqual(yield* refusal(hamlet.call("Hold", { user: "bob", seats: [2, 3] })), "SeatTaken")
  assert.strictEqual(yield* refusal(hamlet.call("Buy", { user: "bob", id, card: "good" })), "NotHeld")
  yield* Effect.sleep("31 seconds")
  assert.strictEqual(yield* refusal(hamlet.call("Buy", { user: "ada", id, card: "good" })), "NotHeld")
  assert.isUndefined(yield* Tenant.transact(Order.stateTx(["ada", "hamlet", id])))
  yield* hamlet.call("Hold", { user: "bob", seats: [2, 3] })
})

for (const first of ["accepts", 503, "hangs", "is late"] as const) {
  scenario(`a checkout charges once and sells the seat after the answer "${first}"`, function*() {
    const { end, report } = yield* buy(first, "accepts")
    yield* Effect.delay(Effect.all([report(true), report(true)]), "9 minutes")
    assert.deepStrictEqual(yield* end, SOLD)
  })
}

for (const [answer, requests] of [[400, 1], [301, 11], [307, 11], ["hangs", 11], ["is late", 11]] as const) {
  scenario(`a checkout leaves no charge and releases the seat if every answer is "${answer}"`, function*() {
    const { end, provider } = yield* buy(answer)
    assert.deepStrictEqual(yield* end, RELEASED)
    assert.deepStrictEqual([provider.requests.length, provider.redirectsFollowed()], [requests, 0])
  })
}

scenario("a checkout cancels a charge whose report does not come in time", function*() {
  const { end, report } = yield* buy("accepts")
  assert.deepStrictEqual(yield* end, RELEASED)
  yield* report(true)
  assert.deepStrictEqual(yield* end, RELEASED)
})

for (
  const [error, order, seats] of [["nothing to cancel", "failed", []], ["try later", "paying", ["paying"]]] as const
) {
  scenario(`a declined order is ${order} if the provider answers its cancellation with "${error}"`, function*() {
    const { end, provider, report } = yield* buy("accepts")
    provider.refuseCancellations(error)
    yield* Effect.delay(report(false), "2 seconds")
    assert.deepInclude(yield* end, { order, seats })
  })
}

for (const answer of ["accepts", "hangs", "is late"] as const) {
  scenario(`an interrupted checkout leaves no charge and releases the seat after the answer "${answer}"`, function*() {
    const { end, executionId, provider } = yield* buy(answer)
    yield* Effect.delay(Tenant.transact(DgenWorkflow.interruptTx(Checkout, executionId)), "1 second")
    assert.deepStrictEqual(yield* end, RELEASED)
    assert.lengthOf(provider.charges, 1)
  })
}

scenario("an operator cannot retry a refused checkout, whose seat is released", function*() {
  const { end, executionId } = yield* buy(400, "accepts")
  yield* end
  const retry = Admin.workflows.retry("Checkout", executionId, { from: "charge", force: true })
  assert.strictEqual(yield* refusal(Tenant.transact(retry)), "OperationRefused")
})

scenario("each generated purchase that is sent twice is charged once", function*() {
  const { hamlet, provider } = yield* openShop("accepts")
  const Purchase = Schema.Struct({ seats: Booking.fields.seats, card: Checkout.payloadSchema.fields.card })
  const ids = new Set<string>()
  for (const { card, seats } of yield* payloadsOf(Purchase)) {
    const purchase = hamlet.call("Hold", { user: "ada", seats }).pipe(
      Effect.tap((id) => Effect.sync(() => ids.add(id))),
      Effect.flatMap((id) => Effect.repeat(hamlet.call("Buy", { user: "ada", id, card }), { times: 1 })),
      Effect.catchTag(["SeatTaken", "NotHeld"], () => Effect.void)
    )
    yield* Effect.all([purchase, purchase])
  }
  yield* Effect.sleep("1 minute")
  assert.isNotEmpty(ids)
  assert.strictEqual(provider.charged(), ids.size)
})
