/** What customers and Stripe do to a checkout. Each story returns the one end that is right for it. */
import { assert, vi } from "@effect/vitest"
import { Effect } from "effect"
import { Admin, Tenant } from "effect-dgen"
import { DurableClock, Workflow } from "effect/workflow"
import { pay } from "../../../../examples/checkout/payment/pay.ts"
import { stripeActivity } from "../../../../examples/checkout/payment/stripe.ts"
import { operatorStories } from "./operatorStories.ts"
import type { Story } from "./processes.ts"
import { errorResponse, type Network, NOT_SOLD, ORDER, PRICE, type RequestKind, Sale, type Shop, SOLD } from "./shop.ts"

const HOLD = { ...PRICE, capture_method: "manual" } as const

/** Longer than a hold lasts. */
const packing = DurableClock.sleep({ name: "pack", duration: "8 days" })

/** Starts and pays a sale, and returns when its `packing` has begun, so that the story's days count from there. */
const startPacking = Effect.fnUntraced(function*(shop: Shop, sale: Shop["sale"]) {
  const started = yield* shop.startAndPay(sale)
  const get = Tenant.transact(Admin.workflows.get("Sale", started.id))
  const isPacking = Effect.map(get, ({ waits }) => waits.some(({ name }) => name === "pack"))
  yield* shop.until("the packing has begun", () => isPacking)
  return started
})

/** Pays by card, and cancels the order before the shop has heard of the payment. */
const payAndCancel = Effect.fnUntraced(function*(shop: Shop) {
  const intent = yield* shop.placeAndPay("card")
  yield* shop.browse("POST", "/cancel")
  return intent
})

const buy: Story = function*(shop) {
  yield* shop.placeAndPay("card")
  return SOLD
}

/** For each request, a story in which a worker sends it. */
const REQUESTS: ReadonlyArray<readonly [name: string, RequestKind, Story]> = [
  ["opens a payment", "create", buy],
  ["reads a payment for the workflow", "retrieve", buy],
  ["reads a payment for its refund", "retrieve", function*(shop) {
    yield* payAndCancel(shop)
    return NOT_SOLD
  }],
  ["refunds", "refund", function*(shop) {
    yield* payAndCancel(shop)
    return NOT_SOLD
  }],
  ["cancels", "cancel", function*(shop) {
    yield* shop.place()
    return NOT_SOLD
  }],
  ["captures", "capture", function*(shop) {
    yield* shop.startAndPay(Effect.andThen(pay(ORDER, HOLD), shop.deliver))
    return SOLD
  }]
]

const FAULTS: Record<string, (send: () => Promise<Response>) => Promise<Response>> = {
  "a 500": async () => errorResponse(500),
  "a 500 after Stripe has acted": (send) => send().then(() => errorResponse(500)),
  "a lost answer": (send) => send().then(() => Promise.reject(new Error("the connection is closed"))),
  "an answer that never comes": (send) => send().then(() => new Promise(() => {})),
  "a rate limit": async () => errorResponse(429, "rate_limit"),
  "a rate limit with the status 400": async () => errorResponse(400, "rate_limit")
}

const requestStories = REQUESTS.flatMap(([name, faultyKind, story]) =>
  Object.entries(FAULTS).map(([fault, answer]): [string, Story] => [
    `${fault} changes nothing for the request that ${name}`,
    function*(shop) {
      let faults = 0
      shop.network = (kind, send) => kind === faultyKind && faults++ < 2 ? answer(send) : send()
      const end = yield* story(shop)
      yield* shop.wait("15 minutes")
      yield* shop.until("the request is sent", () => faults > 0)
      return end
    }
  ])
)

const wrongKey = Effect.fnUntraced(function*(shop: Shop, status = 401) {
  shop.network = async () => errorResponse(status)
  yield* shop.wait("2 hours")
  shop.network = (_, send) => send()
})

/** Lets the customer complete 3-D Secure after the job has read the status, and before its cancellation arrives. */
const authenticateBeforeCancel = (shop: Shop): Network => (kind, send) => {
  if (kind === "cancel") shop.stripe.intents.forEach((intent) => shop.stripe.authenticate(intent))
  return send()
}

const secureStories = (["a cancellation", "the deadline"] as const).flatMap((cause): Array<[string, Story]> => {
  const endOrder = (shop: Shop) => cause === "the deadline" ? shop.wait("30 minutes") : shop.browse("POST", "/cancel")
  return [
    [`3-D Secure that is completed just after ${cause} is refunded`, function*(shop) {
      shop.network = authenticateBeforeCancel(shop)
      const intent = yield* shop.placeAndPay("card with 3-D Secure")
      yield* endOrder(shop)
      yield* shop.until("the payment is refunded", () => intent.refunded > 0)
      return NOT_SOLD
    }],
    [`3-D Secure cannot be completed some time after ${cause}`, function*(shop) {
      const intent = yield* shop.placeAndPay("card with 3-D Secure")
      yield* endOrder(shop)
      yield* shop.until("the payment is cancelled", () => intent.status === "canceled")
      return NOT_SOLD
    }]
  ]
})

const debitStories = (["succeeds", "fails"] as const).flatMap((outcome): Array<[string, Story]> => [
  [`a debit that ${outcome} after five days decides whether the order ships`, function*(shop) {
    const intent = yield* shop.placeAndPay("debit")
    yield* shop.wait("5 days")
    assert.isFalse(shop.hasGoods)
    shop.stripe.endDebit(intent, outcome)
    yield* shop.wait("6 hours")
    return outcome === "succeeds" ? SOLD : NOT_SOLD
  }],
  [`a debit that ${outcome} five days after its order was cancelled costs nothing`, function*(shop) {
    const intent = yield* shop.placeAndPay("debit")
    yield* shop.browse("POST", "/cancel")
    // The order ends without waiting for the debit.
    yield* shop.untilStatus("unpaid")
    yield* shop.wait("5 days")
    // The days of waiting are no failed attempts, so one error alerts nobody.
    let errors = 0
    shop.network = async (_, send) => errors++ === 0 ? errorResponse(500) : send()
    shop.stripe.endDebit(intent, outcome)
    return NOT_SOLD
  }]
])

/** The customer disputes a payment whose order is cancelled, so Stripe refuses the refund. */
const disputeBeforeRefund = Effect.fnUntraced(function*(shop: Shop) {
  const intent = yield* shop.placeAndPay("card")
  shop.stripe.setDispute(intent, "open")
  yield* shop.browse("POST", "/cancel")
  yield* shop.wait("8 hours")
  return intent
})

const succeeded = (object: object) => ({ type: "payment_intent.succeeded", data: { object } })

const DISPUTED = /charge\.dispute\.created for the payment pi_/
const NOT_GIVEN_BACK = /pi_\d+ cannot be given back/

const otherStories: Record<string, Story> = {
  *"a card payment ships long before the deadline, also with 3-D Secure"(shop) {
    const intent = yield* shop.placeAndPay("card with 3-D Secure")
    yield* shop.wait("1 minute")
    shop.stripe.authenticate(intent)
    yield* shop.until("the order ships", () => shop.hasGoods)
    return SOLD
  },
  *"a wrong API key for two hours only delays the opening of a payment"(shop) {
    shop.network = async () => errorResponse(401)
    yield* shop.browse("POST")
    yield* wrongKey(shop)
    yield* shop.placeAndPay("card")
    return SOLD
  },
  *"a wrong API key for two hours only delays a paid order"(shop) {
    yield* shop.placeAndPay("card")
    yield* wrongKey(shop)
    return SOLD
  },
  *"the key of another account for two hours only delays a paid order"(shop) {
    yield* shop.placeAndPay("card")
    yield* wrongKey(shop, 404)
    return SOLD
  },
  *"a wrong API key for hours delays a refund, and alerts a person"(shop) {
    yield* payAndCancel(shop)
    for (let round = 0; round < 3; round++) yield* wrongKey(shop)
    return { ...NOT_SOLD, alerts: [NOT_GIVEN_BACK] }
  },
  *"an invalid amount fails the execution without a day of retries"(shop) {
    shop.sale = Effect.andThen(pay(ORDER, { ...PRICE, amount: 19.99 * 100 }), shop.deliver)
    const id = yield* shop.run(Sale.execute({ attempt: 1 }, { discard: true }))
    yield* shop.untilExecution(Sale, id, "failed")
    assert.include((yield* shop.run(Effect.flip(Sale.execute({ attempt: 1 })))).reason, "not an integer")
    return NOT_SOLD
  },
  *"a debit that fails after it has succeeded alerts a person"(shop) {
    const intent = yield* shop.placeAndPay("debit")
    shop.stripe.endDebit(intent, "succeeds")
    yield* shop.untilStatus("paid")
    shop.stripe.setDispute(intent, "open")
    shop.stripe.setDispute(intent, "lost")
    return { cents: 0, hasGoods: true, alerts: [DISPUTED] }
  },
  *"a webhook that comes before the payment is open is accepted, and proves nothing"(shop) {
    yield* shop.deliverEvents([succeeded({ id: "pi_1", metadata: { orderId: ORDER } })])
    yield* shop.place()
    return NOT_SOLD
  },
  *"a webhook that comes before Stripe shows the success ships the order only after that success"(shop) {
    const intent = yield* shop.placeAndPay("debit")
    yield* shop.deliverEvents([succeeded({ ...intent, status: "succeeded" })])
    yield* shop.wait("20 minutes")
    assert.isFalse(shop.hasGoods)
    shop.stripe.endDebit(intent, "succeeds")
    yield* shop.wait("6 hours")
    return SOLD
  },
  *"webhooks that come twice and in reverse order sell the order once"(shop) {
    const secret = yield* shop.place()
    shop.stripe.confirm(secret, "declined card")
    shop.stripe.authenticate(shop.stripe.confirm(secret, "card with 3-D Secure"))
    const events = shop.stripe.events.splice(0).toReversed()
    yield* shop.deliverEvents([...events, ...events])
    yield* shop.untilStatus("paid")
    yield* shop.deliverEvents(events)
    return SOLD
  },
  *"a paid order ships at the deadline if its webhook never comes"(shop) {
    shop.losesWebhooks = true
    return yield* buy(shop)
  },
  *"a failed payment can be followed by a success with another card"(shop) {
    const secret = yield* shop.place()
    shop.stripe.confirm(secret, "declined card")
    yield* shop.wait("5 minutes")
    shop.stripe.confirm(secret, "card")
    return SOLD
  },
  *"a webhook of another environment with the same order id does not end the wait"(shop) {
    const secret = yield* shop.place()
    const objects = [{ id: "pi_staging", metadata: { orderId: ORDER } }, { id: "pi_invoice", metadata: {} }]
    yield* shop.deliverEvents(objects.map(succeeded))
    yield* shop.wait("5 minutes")
    assert.isFalse(shop.hasGoods)
    shop.stripe.confirm(secret, "card")
    yield* shop.until("the order ships", () => shop.hasGoods)
    return SOLD
  },
  *"a hold is captured if the workflow succeeds without capturing it"(shop) {
    const { intent } = yield* shop.startAndPay(Effect.andThen(pay(ORDER, HOLD), shop.deliver))
    yield* shop.until("the hold is captured", () => intent.status === "succeeded")
    return SOLD
  },
  *"a hold is released if the workflow is cancelled"(shop) {
    const { id } = yield* startPacking(shop, Effect.andThen(pay(ORDER, HOLD), packing))
    yield* shop.wait("20 minutes")
    yield* shop.run(Sale.interrupt(id))
    return NOT_SOLD
  },
  *"a hold that has expired when the workflow succeeds alerts a person"(shop) {
    const { intent } = yield* startPacking(shop, Effect.all([pay(ORDER, HOLD), packing, shop.deliver]))
    yield* shop.wait("7 days")
    shop.stripe.expireHold(intent)
    yield* shop.wait("23 hours")
    yield* shop.wait("8 hours")
    return { cents: 0, hasGoods: true, alerts: [/pi_\d+ cannot be collected/] }
  },
  *"a hold that expires before the workflow's own capture prevents the delivery"(shop) {
    const { intent } = yield* startPacking(
      shop,
      Effect.gen(function*() {
        const id = yield* pay(ORDER, HOLD)
        yield* packing
        yield* stripeActivity("capture", async (stripe) => (await stripe.paymentIntents.capture(id)).status)
        yield* shop.deliver
      })
    )
    yield* shop.wait("7 days")
    shop.stripe.expireHold(intent)
    yield* shop.wait("2 days")
    assert.include(shop.requests, "capture")
    return NOT_SOLD
  },
  *"a refund that is accepted and fails later alerts a person once"(shop) {
    const intent = yield* payAndCancel(shop)
    yield* shop.wait("3 days")
    assert.strictEqual(shop.cents, 0)
    shop.stripe.failRefund(intent)
    yield* shop.deliverEvents(shop.stripe.events)
    return { cents: 1900, hasGoods: false, alerts: [/refund\.failed for the payment pi_/] }
  },
  *"a refund that staff have made by hand is not repeated, and alerts nobody"(shop) {
    const intent = yield* shop.placeAndPay("card")
    intent.refunded = intent.amount
    yield* shop.browse("POST", "/cancel")
    return NOT_SOLD
  },
  *"an order that staff have refunded before the shop has heard of its payment is not shipped"(shop) {
    shop.losesWebhooks = true
    const intent = yield* shop.placeAndPay("card")
    intent.refunded = intent.amount
    return NOT_SOLD
  },
  *"a refund that throws on an unexpected answer alerts a person"(shop) {
    shop.network = async (kind, send) =>
      kind === "refund" ? Response.json({ error: { code: 7 } }, { status: 400 }) : send()
    yield* payAndCancel(shop)
    yield* shop.wait("8 hours")
    return { cents: 1900, hasGoods: false, alerts: [NOT_GIVEN_BACK] }
  },
  *"a partial refund that staff have made by hand is completed"(shop) {
    const intent = yield* shop.placeAndPay("card")
    intent.refunded = 500
    yield* shop.browse("POST", "/cancel")
    return NOT_SOLD
  },
  *"a cancelled order is refunded after a dispute that the shop wins"(shop) {
    shop.stripe.setDispute(yield* disputeBeforeRefund(shop), "won")
    return { ...NOT_SOLD, alerts: [DISPUTED, NOT_GIVEN_BACK] }
  },
  *"a cancelled order is not refunded after a dispute that the shop loses"(shop) {
    shop.stripe.setDispute(yield* disputeBeforeRefund(shop), "lost")
    return { ...NOT_SOLD, alerts: [DISPUTED, NOT_GIVEN_BACK] }
  },
  *"a shipped order stays paid after a dispute that the shop wins"(shop) {
    const intent = yield* shop.placeAndPay("card")
    yield* shop.untilStatus("paid")
    shop.stripe.setDispute(intent, "open")
    shop.stripe.setDispute(intent, "won")
    return { ...SOLD, alerts: [DISPUTED] }
  },
  *"a paid order that the warehouse cannot ship alerts a person"(shop) {
    shop.warehouse = Effect.fail(new Error("it is closed"))
    yield* shop.placeAndPay("card")
    yield* shop.wait("8 hours")
    return { cents: 1900, hasGoods: false, alerts: [/is paid, but cannot be shipped/] }
  },
  *"a paid order whose shipment throws alerts a person"(shop) {
    shop.warehouse = Effect.die(new TypeError("no address"))
    yield* shop.placeAndPay("card")
    yield* shop.wait("8 hours")
    return { cents: 1900, hasGoods: false, alerts: [/cannot be shipped: .*no address/] }
  },
  *"a cancellation after the payment has counted changes nothing"(shop) {
    yield* shop.placeAndPay("card")
    yield* shop.untilStatus("paid")
    yield* shop.browse("POST", "/cancel")
    return SOLD
  },
  *"a cancellation after the finalizer has kept the money is too late, so the execution succeeds"(shop) {
    const slowFinalizer = Workflow.addFinalizer(() => DurableClock.sleep({ name: "clean up", duration: "40 minutes" }))
    const { id, intent } = yield* shop.startAndPay(Effect.all([slowFinalizer, pay(ORDER, HOLD), shop.deliver]))
    yield* shop.until("the hold is captured", () => intent.status === "succeeded")
    yield* shop.run(Sale.interrupt(id))
    yield* shop.wait("40 minutes")
    yield* shop.untilExecution(Sale, id, "succeeded")
    return SOLD
  },
  *"a workflow that catches NotPaid and succeeds keeps no late payment"(shop) {
    shop.network = authenticateBeforeCancel(shop)
    shop.sale = Effect.catchTag(Effect.andThen(pay(ORDER, PRICE), shop.deliver), "NotPaid", () => Effect.void)
    yield* shop.run(Sale.execute({ attempt: 1 }, { discard: true }))
    const intent = shop.stripe.confirm(yield* shop.nextSecret(), "card with 3-D Secure")
    yield* shop.wait("30 minutes")
    yield* shop.until("the payment is refunded", () => intent.refunded > 0)
    yield* shop.run(Sale.execute({ attempt: 1 }))
    return NOT_SOLD
  },
  *"a workflow that fails after the payment refunds it"(shop) {
    yield* shop.startAndPay(Effect.andThen(pay(ORDER, PRICE), Effect.die("a bug")))
    return NOT_SOLD
  },
  *"a second attempt can pay an order whose first attempt has missed its deadline"(shop) {
    yield* shop.placeAndPay("card with 3-D Secure")
    yield* shop.wait("30 minutes")
    yield* shop.untilStatus("unpaid")
    return yield* buy(shop)
  },
  *"a second attempt cannot take an order's payment while the first is open, nor after it is paid"(shop) {
    const attemptFails = Effect.fnUntraced(function*(attempt: number) {
      const id = yield* shop.run(Sale.execute({ attempt }, { discard: true }))
      yield* shop.untilExecution(Sale, id, "failed")
      const { reason } = yield* shop.run(Effect.flip(Sale.execute({ attempt })))
      assert.strictEqual(reason, "The order has another payment")
    })
    shop.sale = pay(ORDER, PRICE)
    const secret = yield* shop.place()
    yield* attemptFails(1)
    yield* attemptFails(2)
    shop.stripe.confirm(secret, "card")
    yield* shop.untilStatus("paid")
    yield* attemptFails(3)
    yield* attemptFails(4)
    return SOLD
  }
}

/** Returns a function that crashes the worker in its first six calls, which is above the default of `maxLostRuns`. */
const crashSixTimes = (shop: Shop) => {
  let calls = 0
  return () => {
    const crashes = calls++ < 6
    if (crashes) shop.crash()
    return crashes
  }
}

/** Stories for the simulation only. A handler cannot report its own crash, so crashes must never end a job for good. */
export const crashStories: Record<string, Story> = {
  *"a checkout that six crashes have stopped sells after the operator's resume"(shop) {
    const crashes = crashSixTimes(shop)
    shop.network = (kind, send) => kind === "create" && crashes() ? new Promise(() => {}) : send()
    return yield* buy(shop)
  },
  *"six crashes in a row only delay a refund"(shop) {
    const crashes = crashSixTimes(shop)
    shop.network = (kind, send) => kind === "refund" && crashes() ? new Promise(() => {}) : send()
    yield* payAndCancel(shop)
    yield* shop.wait("2 hours")
    return NOT_SOLD
  },
  *"six crashes in a row only delay a shipment"(shop) {
    const crashes = crashSixTimes(shop)
    shop.warehouse = Effect.suspend(() => crashes() ? Effect.never : Effect.void)
    yield* shop.placeAndPay("card")
    yield* shop.wait("2 hours")
    return SOLD
  },
  *"six crashes in a row only delay an alert"(shop) {
    const crashes = crashSixTimes(shop)
    const set = shop.alerts.set.bind(shop.alerts)
    vi.spyOn(shop.alerts, "set").mockImplementation((id, text) => crashes() ? shop.alerts : set(id, text))
    const intent = yield* shop.placeAndPay("card")
    yield* shop.untilStatus("paid")
    shop.stripe.setDispute(intent, "open")
    yield* shop.wait("2 hours")
    return { cents: 0, hasGoods: true, alerts: [DISPUTED] }
  }
}

export const stories = [
  ...requestStories,
  ...secureStories,
  ...debitStories,
  ...Object.entries({ ...otherStories, ...operatorStories })
]
