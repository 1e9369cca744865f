/** Checks what `examples/subscriptions` charges, against a calendar and a ledger that share no code with it. */
import { assert, it } from "@effect/vitest"
import { Array, Clock, Effect, Layer, Logger, Option, Stream } from "effect"
import { Admin, DgenWorkflow, Tenant } from "effect-dgen"
import { DgenTest } from "effect-dgen/testing"
import { TestClock } from "effect/testing"
import { Invoice, Subscription } from "../../../examples/subscriptions/definitions.ts"
import { InvoiceWorker, Payments } from "../../../examples/subscriptions/invoice.ts"
import { SubscriptionHost } from "../../../examples/subscriptions/subscription.ts"
import { type Behaviour, makeProvider } from "../fakeProvider.ts"
import { downtime, payloadsOf, runFor, scenario } from "../scenario.ts"

// Days are counted from 0 on 1 January of the leap year 2028.
const START = Date.parse("2028-01-01")
const DAY = 86_400_000
const MONTH_LENGTHS = [31, 29, 31, 30, 31, 30, 31, 31, 30, 31, 30, 31]
const CALENDAR = MONTH_LENGTHS.flatMap((length) =>
  Array.range(1, length).map((date) => ({ date, isLast: date === length }))
)

const goTo = (day: number) => TestClock.setTime(START + day * DAY)

interface Customer {
  readonly id: string
  readonly cents: number
  readonly signupDay: number
  readonly cancelDay?: number
  readonly isDeclined?: (day: number) => boolean
  /** Whether the provider loses its answer to a request, after it has acted. */
  readonly losesAnswer?: (request: { readonly day: number; readonly isRepeated: boolean }) => boolean
}

/** Returns the application with a fake provider, and what it has charged and mailed. */
const makeShop = (customers: ReadonlyArray<Customer>) => {
  const answers = new Map<string, "paid" | "declined">()
  const charges: Array<{ id: string; day: number; cents: number }> = []
  const reminders: Array<string> = []
  const Provider = Layer.succeed(Payments, {
    charge: Effect.fnUntraced(function*(key, id, cents) {
      const { isDeclined, losesAnswer } = customers.find((customer) => customer.id === id)!
      const day = Math.floor(((yield* Clock.currentTimeMillis) - START) / DAY)
      const isRepeated = answers.has(key)
      const answer = answers.get(key) ?? (isDeclined?.(day) ? "declined" : "paid")
      answers.set(key, answer)
      if (answer === "paid" && !isRepeated) charges.push({ id, day, cents })
      if (losesAnswer?.({ day, isRepeated })) return yield* Effect.never
      return answer === "paid" ? { _tag: "Paid", chargeId: key } as const : { _tag: "Declined" } as const
    }),
    find: () => Effect.die("no invoice of these tests is undone"),
    refund: () => Effect.die("no invoice of these tests is undone")
  })
  const Mails = Subscription.layerActions({
    Remind: ({ customer }) => Effect.sync(() => void reminders.push(customer))
  })
  const Host = Layer.provide(SubscriptionHost, Mails)
  const Worker = Layer.provide(InvoiceWorker, [Provider, DgenWorkflow.layer({ maxCachedRuns: 0 })])
  return { App: Layer.merge(Host, Worker), Host, charges, reminders }
}

const clientOf = ({ id }: Customer) => Subscription.client({ tuid: [id] })
const subscribe = (customer: Customer) =>
  Effect.flatMap(
    clientOf(customer),
    (client) => client.call("Subscribe", { customer: customer.id, cents: customer.cents })
  )
const cancel = (customer: Customer) => Effect.flatMap(clientOf(customer), (client) => client.call("Cancel"))
const stateOf = ({ id }: Customer) => Tenant.transact(Subscription.stateTx([id]))
const historyOf = ({ id }: Customer) =>
  Effect.map(
    Tenant.transact(Subscription.readEvents({ tuid: [id] })),
    ({ items }) => items.map(({ event }) => event.kind)
  )

const test = (title: string, steps: () => Generator<Effect.Effect<unknown, unknown, Tenant.Tenant>, void>) =>
  it.effect(
    title,
    () => Effect.andThen(goTo(0), Effect.provide(Effect.gen(steps), [DgenTest.layer(), Logger.layer([])]))
  )

/** The trial's end, and each later day with the same date. In a month without that date, it is the last day. */
const dueDaysOf = (signupDay: number) => {
  const trialEnd = signupDay + 14
  const dueDate = CALENDAR[trialEnd]!.date
  return CALENDAR.flatMap(({ date, isLast }, day) =>
    day >= trialEnd && (date === dueDate || (isLast && date < dueDate)) ? [day] : []
  )
}

/** Applies the terms of business: a card is tried on the due day, and 3 and 6 days later, until the customer cancels. */
const expectedYearOf = ({ cancelDay, cents, id, isDeclined, signupDay }: Customer) => {
  const charges = []
  let declines = 0
  let status = "active"
  for (const due of dueDaysOf(signupDay)) {
    const tries = [due, due + 3, due + 6].filter((day) => day <= (cancelDay ?? CALENDAR.length - 1))
    const day = tries.find((day) => !isDeclined?.(day))
    declines += day === undefined ? tries.length : tries.indexOf(day)
    if (day === undefined) {
      status = tries.length === 3 ? "lapsed" : "pastDue"
      break
    }
    charges.push({ id, day, cents })
  }
  return { charges, declines, status: cancelDay === undefined ? status : "cancelled" }
}

/** One customer signs up each day, so trials end on every date of a month. */
const CUSTOMERS = Array.makeBy(50, (signupDay): Customer => {
  const due = dueDaysOf(signupDay)
  const stories: ReadonlyArray<Partial<Customer>> = [
    { cancelDay: signupDay + 5 },
    { cancelDay: due[6]! + 10 },
    // This customer cancels during the dunning, whose next round would succeed.
    { isDeclined: (day) => day === due[3], cancelDay: due[3]! + 1 },
    { isDeclined: (day) => day >= 200 },
    { isDeclined: (day) => day >= 360 },
    { isDeclined: (day) => day >= due[1]! && day < due[1]! + 5 },
    {},
    { losesAnswer: ({ isRepeated }) => !isRepeated },
    { losesAnswer: ({ isRepeated }) => !isRepeated, isDeclined: (day) => day === due[2] },
    { isDeclined: (day) => due.includes(day) }
  ]
  return { id: `customer-${signupDay}`, cents: 500 + signupDay, signupDay, ...stories[signupDay % stories.length] }
})

test("50 customers are charged what they owe for a year, on the right days, with a restart every 30 days", function*() {
  const { App, charges, reminders } = makeShop(CUSTOMERS)
  // Customers sign up in the morning, and are therefore charged in the morning. They cancel in the evening.
  const runDay = Effect.fnUntraced(function*(day: number) {
    yield* goTo(day + 0.25)
    yield* Effect.forEach(CUSTOMERS.filter(({ signupDay }) => signupDay === day), subscribe)
    yield* goTo(day + 0.75)
    yield* Effect.forEach(CUSTOMERS.filter(({ cancelDay }) => cancelDay === day), cancel)
  })
  for (const days of Array.chunksOf(CALENDAR.keys(), 30)) yield* Effect.provide(Effect.forEach(days, runDay), App)

  const index = yield* Stream.runCollect(Subscription.findAll("status"))
  const statuses = new Map(index.map(({ key, tuid }) => [tuid[0], key[0]]))
  assert.sameMembers([...new Set(statuses.values())], ["active", "pastDue", "lapsed", "cancelled"])
  for (const customer of CUSTOMERS) {
    const expected = expectedYearOf(customer)
    const history = yield* historyOf(customer)
    assert.deepStrictEqual(charges.filter(({ id }) => id === customer.id), expected.charges)
    assert.strictEqual(statuses.get(customer.id), expected.status, customer.id)
    assert.lengthOf(reminders.filter((id) => id === customer.id), expected.declines, customer.id)
    assert.lengthOf(history.filter((event) => event === "paid"), expected.charges.length, customer.id)
  }
})

/** Ada's invoices are due on 15 January, 15 February and 15 March, which are the days 14, 45 and 74. */
const ada: Customer = { id: "ada", cents: 900, signupDay: 0 }
const daysOf = (charges: ReadonlyArray<{ readonly day: number }>) => charges.map(({ day }) => day)

test("a charge whose answer arrives after a cancellation is recorded, and is the last", function*() {
  const { App, charges } = makeShop([{ ...ada, losesAnswer: ({ isRepeated }) => !isRepeated }])
  yield* Effect.provide(
    Effect.all([subscribe(ada), goTo(14), TestClock.adjust("10 seconds"), cancel(ada), goTo(80)]),
    App
  )
  assert.deepStrictEqual(daysOf(charges), [14])
  assert.deepStrictEqual(yield* historyOf(ada), ["subscribed", "cancelled", "paid"])
  assert.include(yield* stateOf(ada), { status: "cancelled", paidMonths: 1 })
})

test("a cancellation prevents a charge that is overdue because no worker was running", function*() {
  const { App, Host, charges } = makeShop([{ ...ada, isDeclined: (day) => day === 14 }])
  yield* Effect.provide(Effect.all([subscribe(ada), goTo(15)]), App)
  yield* Effect.provide(Effect.all([goTo(17.01), cancel(ada)]), Host)
  yield* Effect.provide(goTo(80), App)
  assert.deepStrictEqual(charges, [])
  assert.deepStrictEqual(yield* historyOf(ada), ["subscribed", "declined", "cancelled", "unpaid"])
})

test("each renewal that a downtime has missed is charged once, and later ones keep their date", function*() {
  const { App, charges } = makeShop([ada])
  yield* Effect.provide(subscribe(ada), App)
  yield* goTo(50)
  yield* Effect.provide(goTo(80), App)
  assert.deepStrictEqual(daysOf(charges), [50, 50, 74])
})

test("a second signup is refused, and does not extend the trial", function*() {
  const { App, charges } = makeShop([ada])
  yield* Effect.provide(Effect.all([subscribe(ada), goTo(10)]), App)
  assert.strictEqual((yield* Effect.provide(Effect.flip(subscribe(ada)), App))._tag, "AlreadyExists")
  yield* Effect.provide(goTo(30), App)
  assert.deepStrictEqual(daysOf(charges), [14])
})

/** Subscribes Ada, lets her trial pass, and returns the application with a provider that forgets its keys. */
const withProvider = Effect.fnUntraced(function*(...script: ReadonlyArray<Behaviour>) {
  const provider = yield* makeProvider(...script)
  const paid = (chargeId: string) => ({ _tag: "Paid", chargeId }) as const
  const Provider = Layer.succeed(Payments, {
    charge: (key) => Effect.map(provider.charge(key), (id) => id ? paid(id) : { _tag: "Declined" as const }),
    find: (key) => Effect.map(provider.find(key), (id) => Option.map(Option.fromUndefinedOr(id), paid)),
    refund: provider.refund
  })
  const Host = Layer.provide(SubscriptionHost, Subscription.layerActions({ Remind: () => Effect.void }))
  yield* Effect.provide(subscribe(ada), Host)
  yield* downtime("14 days")
  const id = yield* Invoice.executionId({ subscription: "ada", month: 1, plan: { customer: "ada", cents: 900 } })
  return { App: Layer.merge(Host, Layer.provide(InvoiceWorker, [Provider, DgenWorkflow.layer()])), id, provider }
})

for (const first of [307, "hangs", "is late"] as const) {
  scenario(`an invoice is charged once after the answer "${first}"`, function*() {
    const { App, provider } = yield* withProvider(first, "accepts")
    yield* runFor(App, "5 minutes")
    assert.deepStrictEqual([yield* historyOf(ada), provider.charged()], [["subscribed", "paid"], 1])
  })
}

scenario("a decline after a 503 is reported, and does not stop the invoice", function*() {
  yield* runFor((yield* withProvider(503, 400)).App, "5 minutes")
  assert.deepStrictEqual(yield* historyOf(ada), ["subscribed", "declined"])
  assert.isEmpty((yield* Admin.tenants.problems()).items)
})

scenario("a charge whose answer was lost is not repeated a day later, and an interrupt refunds it", function*() {
  const { App, id, provider } = yield* withProvider("hangs", "accepts")
  yield* Effect.all([runFor(App, "40 seconds"), downtime("25 hours"), runFor(App, "5 minutes")])
  assert.lengthOf((yield* Admin.tenants.problems()).items, 1)
  const refusal = yield* Effect.flip(Tenant.transact(Admin.workflows.retry("Invoice", id, { from: "charge 1" })))
  assert.strictEqual(refusal._tag, "OperationRefused")
  assert.lengthOf(provider.requests, 1)
  yield* Tenant.transact(DgenWorkflow.interruptTx(Invoice, id))
  yield* runFor(App, "6 minutes")
  assert.deepStrictEqual([yield* historyOf(ada), provider.charged()], [["subscribed", "unpaid"], 0])
})

scenario("a long outage of the provider stops the invoice, until an operator forces a retry", function*() {
  const { App, id, provider } = yield* withProvider(...Array.replicate(503 as const, 10), "accepts")
  yield* runFor(App, "9 hours")
  assert.deepStrictEqual(yield* historyOf(ada), ["subscribed"])
  assert.lengthOf((yield* Admin.tenants.problems()).items, 1)
  yield* Tenant.transact(Admin.workflows.retry("Invoice", id, { from: "charge 1", force: true }))
  yield* runFor(App, "5 minutes")
  assert.deepStrictEqual([yield* historyOf(ada), provider.charged()], [["subscribed", "paid"], 1])
})

scenario("each generated plan that is sent twice is charged once", function*() {
  const { App, provider } = yield* withProvider("accepts")
  const plans = yield* payloadsOf(Invoice.payloadSchema.fields.plan)
  const signUp = Effect.forEach(
    plans,
    (plan, index) =>
      Effect.flatMap(
        Subscription.client({ tuid: [`${index}`] }),
        (client) => Effect.result(client.call("Subscribe", plan))
      )
  )
  yield* Effect.all([
    Effect.provide(Effect.all([signUp, signUp]), App),
    downtime("14 days"),
    runFor(App, "5 minutes")
  ])
  assert.strictEqual(provider.charged(), plans.length + 1)
})
