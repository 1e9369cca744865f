/** What an operator's commands do to a checkout, and how `closeAtEndTx` and `closePayment` repair it. */
import { assert, vi } from "@effect/vitest"
import { Effect } from "effect"
import { Admin, Tenant } from "effect-dgen"
import { Activity, Workflow } from "effect/workflow"
import { closeAtEndTx, closePayment } from "../../../../examples/checkout/payment/close.ts"
import { pay } from "../../../../examples/checkout/payment/pay.ts"
import { payment } from "../../../../examples/checkout/payment/state.ts"
import { NotPaid } from "../../../../examples/checkout/payment/stripe.ts"
import { Checkout } from "../../../../examples/checkout/shop.ts"
import type { Story } from "./processes.ts"
import { NOT_SOLD, ORDER, PRICE, RepairableSale, Sale, type Shop, SOLD } from "./shop.ts"

const firstCheckout = Checkout.executionId({ orderId: ORDER, attempt: 1 })

/** A sale whose step after the payment fails, or succeeds once it is repaired. */
const saleWith = (shop: Shop, reservation: "fails" | "succeeds") => {
  const execute = reservation === "fails" ? Effect.fail(new NotPaid({ reason: "sold out" })) : Effect.void
  return Effect.all([pay(ORDER, PRICE), Activity.make({ name: "reserve", error: NotPaid, execute }), shop.deliver])
}

/** Lets a paid sale stop at its reservation, and retries it as `sale` from the step `from`. */
const stopAndRetry = Effect.fnUntraced(
  function*(shop: Shop, from: string, sale: Shop["sale"] = saleWith(shop, "succeeds")) {
    const { id } = yield* shop.startAndPay(saleWith(shop, "fails"), RepairableSale)
    yield* shop.untilExecution(RepairableSale, id, "stopped")
    shop.sale = sale
    yield* shop.run(Tenant.transact(Admin.workflows.retry("RepairableSale", id, { from, force: true })))
    return id
  }
)

/** Deploys a bug with which the finalizer of `pay` fails, and gives that finalizer up. */
const giveUpFinalizer = Effect.fnUntraced(function*(shop: Shop, endFunction: Effect.Effect<unknown>) {
  const id = yield* shop.run(firstCheckout)
  const callTx = payment.callTx
  const spy = vi.spyOn(payment, "callTx")
  spy.mockImplementation((...args) => args[0] === "Close" ? Effect.die("a bug") : callTx(...args))
  yield* Effect.addFinalizer(() => Effect.sync(() => spy.mockRestore()))
  yield* endFunction
  yield* shop.untilExecution(Checkout, id, "stopped")
  const { givenUp } = yield* shop.run(Tenant.transact(Admin.workflows.giveUp("Checkout", id)))
  assert.lengthOf(givenUp, 1)
}, Effect.scoped)

/** Does what the order's handler does with the message about an end without success. */
const deliverEnd = (shop: Shop, id: string, _tag: "Failed" | "Removed") =>
  shop.run(Tenant.transact(closeAtEndTx(ORDER, { ended: { id, outcome: { _tag } }, keep: false })))

/** Each of these ends the checkout of a paid order without a shipment, and without its finalizer. */
const COMMANDS: Record<string, (shop: Shop, id: string) => Effect.Effect<unknown, unknown>> = {
  "give-up": (shop) => giveUpFinalizer(shop, shop.browse("POST", "/cancel")),
  terminate: (shop, id) =>
    shop.run(Tenant.transact(Effect.all([
      Admin.workflows.interrupt("Checkout", id, { unsafe: true }),
      Admin.workflows.terminate("Checkout", id)
    ]))),
  remove: (shop, id) => shop.run(Tenant.transact(Admin.workflows.remove("Checkout", id, { force: true })))
}

const commandStories = Object.entries(COMMANDS).map(([name, command]): [string, Story] => [
  `after ${name}, the shop refunds a paid order, which can then be paid again`,
  function*(shop) {
    const intent = yield* shop.placeAndPay("card")
    yield* command(shop, yield* shop.run(firstCheckout))
    yield* shop.untilStatus("unpaid")
    yield* shop.until("the payment is refunded", () => intent.refunded === 1900)
    yield* shop.placeAndPay("card")
    return SOLD
  }
])

export const operatorStories: Record<string, Story> = {
  ...Object.fromEntries(commandStories),
  *"after give-up, the shop keeps the money of an order that ships, and closePayment refuses to refund it"(shop) {
    yield* shop.placeAndPay("card")
    yield* giveUpFinalizer(shop, Effect.void)
    yield* shop.untilStatus("paid")
    assert.isFalse(yield* shop.run(closePayment(ORDER, { keep: true })))
    assert.include((yield* shop.run(Effect.flip(closePayment(ORDER, { keep: false })))).message, "was kept")
    return SOLD
  },
  *"without onEnd, a removed execution keeps the money until closePayment refunds it"(shop) {
    const { id } = yield* shop.startAndPay(saleWith(shop, "fails"), RepairableSale)
    yield* shop.untilExecution(RepairableSale, id, "stopped")
    yield* shop.run(Tenant.transact(Admin.workflows.remove("RepairableSale", id, { force: true })))

    // This is the harm that the page warns of.
    yield* shop.wait("10 minutes")
    assert.deepStrictEqual([shop.cents, shop.hasGoods, shop.alerts.size], [1900, false, 0])

    assert.isTrue(yield* shop.run(closePayment(ORDER, { keep: false })))
    assert.isFalse(yield* shop.run(closePayment(ORDER, { keep: false })))
    return NOT_SOLD
  },
  *"a full refund by hand beside the shop's own refund repays only once"(shop) {
    const intent = yield* shop.placeAndPay("card")
    intent.refunded = intent.amount
    yield* COMMANDS["terminate"]!(shop, yield* shop.run(firstCheckout))
    yield* shop.until("the shop has asked for its refund", () => shop.requests.includes("refund"))
    return NOT_SOLD
  },
  *"a late message about an earlier end does not refund the payment of an execution that goes on"(shop) {
    yield* shop.placeAndPay("card")
    yield* deliverEnd(shop, yield* shop.run(firstCheckout), "Failed")
    return SOLD
  },
  *"a late message about an earlier end does not refund the payment of an execution that has succeeded"(shop) {
    yield* shop.placeAndPay("card")
    yield* shop.untilStatus("paid")
    yield* deliverEnd(shop, yield* shop.run(firstCheckout), "Failed")
    return SOLD
  },
  *"an execution that is removed after its finalizer has kept the money is refunded, and can be paid again"(shop) {
    const laterFinalizer = Workflow.addFinalizer(() => Activity.make({ name: "unlock", execute: Effect.die("a bug") }))
    const { id } = yield* shop.startAndPay(Effect.andThen(laterFinalizer, pay(ORDER, PRICE)))
    yield* shop.untilExecution(Sale, id, "stopped")
    yield* shop.run(Tenant.transact(Admin.workflows.remove("Sale", id, { force: true })))
    assert.include((yield* shop.run(Effect.flip(closePayment(ORDER, { keep: false })))).message, "was kept")
    yield* deliverEnd(shop, id, "Removed")
    yield* shop.until("the payment is refunded", () => shop.cents === 0)
    yield* shop.placeAndPay("card")
    return SOLD
  },
  *"closePayment refuses an order whose execution goes on"(shop) {
    yield* shop.placeAndPay("card")
    assert.include((yield* shop.run(Effect.flip(closePayment(ORDER, { keep: false })))).message, "has not ended")
    return SOLD
  },
  *"a retry after an invalid amount is corrected sells the order"(shop) {
    shop.sale = pay(ORDER, { ...PRICE, amount: 19 })
    const id = yield* shop.run(Sale.execute({ attempt: 1 }, { discard: true }))
    yield* shop.untilExecution(Sale, id, "failed")
    shop.sale = saleWith(shop, "succeeds")
    yield* shop.run(Tenant.transact(Admin.workflows.retry("Sale", id)))
    shop.stripe.confirm(yield* shop.nextSecret(), "card")
    return SOLD
  },
  *"a retry is refused once the payment has been given back"(shop) {
    const { id } = yield* shop.startAndPay(saleWith(shop, "fails"))
    yield* shop.untilExecution(Sale, id, "failed")
    shop.sale = saleWith(shop, "succeeds")
    const retry = Tenant.transact(Admin.workflows.retry("Sale", id, { from: "reserve", force: true }))
    assert.strictEqual((yield* shop.run(Effect.flip(retry)))._tag, "OperationRefused")
    return NOT_SOLD
  },
  *"a retry from a later step uses the payment that the customer has made"(shop) {
    yield* stopAndRetry(shop, "reserve")
    return SOLD
  },
  *"a retry that shows the same payment again does not refund it"(shop) {
    yield* stopAndRetry(shop, `show ${ORDER}`)
    return SOLD
  },
  *"a retry that opens a new payment refunds the old one, and waits for the new one"(shop) {
    yield* stopAndRetry(shop, `open ${ORDER}`)
    const secret = yield* shop.nextSecret()
    yield* shop.wait("5 minutes")
    shop.stripe.confirm(secret, "card")
    return SOLD
  },
  *"closePayment refunds a payment that a retry has discarded without opening another"(shop) {
    const id = yield* stopAndRetry(shop, `open ${ORDER}`, Effect.void)
    yield* shop.untilExecution(RepairableSale, id, "succeeded")
    assert.isTrue(yield* shop.run(closePayment(ORDER, { keep: false })))
    return NOT_SOLD
  }
}
