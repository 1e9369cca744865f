/**
 * Bills three subscriptions for three months, in virtual time. Start reading at `definitions.ts`.
 *
 * ```sh
 * npm run example -- subscriptions
 * ```
 */
import { Console, DateTime, Effect, Layer, Stream } from "effect"
import { DgenWorkflow, Tenant } from "effect-dgen"
import { DgenTest } from "effect-dgen/testing"
import { TestClock } from "effect/testing"
import { Subscription } from "./definitions.ts"
import { InvoiceWorker, Payments } from "./invoice.ts"
import { SubscriptionHost } from "./subscription.ts"

const CUSTOMERS = ["ada", "bob", "eve"]

// Stand-ins for the payment provider and the mail service.
const emptyCards = new Set<string>()
const FakePayments = Layer.succeed(Payments, {
  charge: (key, customer) =>
    Effect.sync(() => emptyCards.has(customer) ? { _tag: "Declined" } : { _tag: "Paid", chargeId: key }),
  find: () => Effect.succeedNone,
  refund: (chargeId) => Console.log(`the charge ${chargeId} is refunded`)
})
const FakeMails = Subscription.layerActions({ Remind: ({ customer }) => Console.log(`a reminder goes to ${customer}`) })

const waitUntil = (date: string) => TestClock.setTime(Date.parse(date))

const program = Effect.gen(function*() {
  for (const customer of CUSTOMERS) {
    const subscription = yield* Subscription.client({ tuid: [customer] })
    yield* subscription.call("Subscribe", { customer, cents: 900 })
    yield* TestClock.adjust("1 hour")
  }
  yield* waitUntil("2030-02-15")
  emptyCards.add("bob").add("eve")

  yield* waitUntil("2030-03-01")
  const pastDue = yield* Stream.runCollect(Subscription.findAll("status", { prefix: ["pastDue"] }))
  yield* Console.log(`past due on 1 March: ${pastDue.map(({ tuid }) => tuid[0]).join(", ")}`)

  // Both cards work again, but Eve cancels before hers is tried.
  emptyCards.clear()
  const eve = yield* Subscription.client({ tuid: ["eve"] })
  yield* eve.call("Cancel")

  yield* waitUntil("2030-04-17")
  for (const customer of CUSTOMERS) {
    yield* Console.log(`the history of ${customer}:`)
    const { items } = yield* Tenant.transact(Subscription.readEvents({ tuid: [customer] }))
    for (const { event: { invoice, kind }, time } of items) {
      yield* Console.log(`  ${DateTime.formatIsoDate(time)} ${invoice ? `invoice ${invoice} is ${kind}` : kind}`)
    }
  }
})

const App = InvoiceWorker.pipe(
  Layer.provideMerge(SubscriptionHost),
  Layer.provide([FakePayments, FakeMails, DgenWorkflow.layer()]),
  Layer.provideMerge(DgenTest.layer())
)

await waitUntil("2030-01-17").pipe(
  Effect.andThen(Effect.provide(program, App)),
  Effect.provide(TestClock.layer()),
  Effect.runPromise
)
