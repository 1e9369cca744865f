/** Runs the recipes that call another system against a provider that refuses, redirects, hangs or is late. */
import { assert } from "@effect/vitest"
import { Duration, Effect, Layer } from "effect"
import { Admin, Tenant } from "effect-dgen"
import { inspect } from "node:util"
import { type Behaviour, makeProvider, type Provider, PROVIDER_URL } from "./fakeProvider.ts"
import { downtime, listing, load, runFor, scenario } from "./scenario.ts"

const IMPORTS = `import { Context, Effect, Layer, Schedule, Schema } from "effect"
import { DgenServer, Jobs } from "effect-dgen"`

/** Returns the result of a call, or the tag of its error. */
const outcomeOf = (call: Effect.Effect<unknown, { readonly _tag: string }>) =>
  Effect.catch(call, ({ _tag }) => Effect.succeed(_tag))

const webhooks = await load(
  "Webhooks, WebhookWorker, use: (provider) => fetch = provider.fetch",
  "let fetch",
  listing("docs/how-to/job-recipes.md", "const WebhookWorker")
)

for (
  const [script, state, deliveries] of [
    [[400], "dead", 0],
    [[301], "dead", 0],
    [[307], "dead", 0],
    [[503, "accepts"], "finished", 1],
    [[429, 429, 429, 429, "accepts"], "finished", 1],
    [["hangs", "accepts"], "finished", 1],
    [["is late", "accepts"], "finished", 1]
  ] as const
) {
  scenario(`the webhook job is ${state} after the answers "${script}", and delivers ${deliveries} times`, function*() {
    const provider = yield* makeProvider(...script)
    webhooks.use(provider)
    yield* Tenant.transact(webhooks.Webhooks.add(1, { url: PROVIDER_URL, body: "paid" }))
    yield* runFor(webhooks.WebhookWorker, "10 minutes")
    assert.strictEqual((yield* Tenant.transact<any, never>(webhooks.Webhooks.counts))[state], 1)
    assert.deepStrictEqual([provider.charged(), provider.redirectsFollowed()], [deliveries, 0])
  })
}

const pings = await load(
  "Pings, ping: (fake, url) => (fetch = fake, handler({ data: url }, { signal: new AbortController().signal }))",
  IMPORTS,
  "let fetch, handler",
  "const dgen = { jobs: () => ({ work: (work) => (handler = work, { stop() {} }) }) }",
  listing("docs/guides/promises.md", "const Pings")
)

scenario("the async job fails after a refusal or a redirect, which it does not follow", function*() {
  for (const status of [400, 301, 307] as const) {
    const provider = yield* makeProvider(status)
    const { cause } = yield* Effect.flip(Effect.tryPromise(() => pings.ping(provider.fetch, PROVIDER_URL)))
    assert.include(String(cause), `${status}`)
  }
})

scenario("the async job waits for only an hour if Retry-After is a time since 1970", function*() {
  const fetch = async () => new Response(null, { status: 429, headers: { "retry-after": "1900000000" } })
  const { cause } = yield* Effect.flip(Effect.tryPromise(() => pings.ping(fetch, PROVIDER_URL)))
  assert.deepNestedInclude(cause, { delay: { seconds: 3_600 } })
})

scenario("the webhook job and the async job release the response's body, and succeed even if that fails", function*() {
  let cancelled = 0
  const cancel = () => Promise.reject(new Error(`reset ${++cancelled}`))
  const fetch = async () => new Response(new ReadableStream({ cancel }))
  yield* Effect.promise(() => pings.ping(fetch, PROVIDER_URL))
  webhooks.use({ fetch })
  yield* Tenant.transact(webhooks.Webhooks.add(1, { url: PROVIDER_URL, body: "paid" }))
  yield* runFor(webhooks.WebhookWorker, "1 minute")
  assert.strictEqual(cancelled, 2)
})

scenario("the webhook job and the async job refuse a URL with a password, and do not repeat it", function*() {
  for (const url of ["https://ada:s3cret@example.org", "https://s3cret@example.org", "https://ada:s3cret@"]) {
    for (const add of [webhooks.Webhooks.add(1, { url, body: "" }), pings.Pings.add(1, url)]) {
      const error = inspect(yield* Effect.exit(Tenant.transact(add)), { depth: null })
      assert.include(error, "without a user name or password")
      assert.notInclude(error, "s3cret")
    }
  }
})

const ordered = await load(
  "Webhooks, WebhooksHost, use: (send) => deliver = send",
  listing("docs/how-to/job-recipes.md", "const WebhooksHost", "const Store").replace("const deliver", "let deliver")
)

const deliverInOrder = Effect.fnUntraced(function*(...script: ReadonlyArray<Behaviour>) {
  const provider = yield* makeProvider(...script)
  ordered.use(async (body: string, key: string) => {
    const init = { method: "POST", redirect: "manual", body, headers: { "idempotency-key": key } } as const
    if (!(await provider.fetch(PROVIDER_URL, init)).ok) throw new Error("refused")
  })
  for (const event of ["created", "paid"]) {
    yield* Tenant.transact(ordered.Webhooks.castTx("Send", event, { tuid: ["acme"] }))
  }
  yield* runFor(ordered.WebhooksHost, "90 minutes")
  return { ...provider, events: provider.charges.map(({ body }) => body) }
})

for (const first of [400, 307, "hangs", "is late"] as const) {
  scenario(`the strict order delivers each event once and in order after the answer "${first}"`, function*() {
    assert.deepStrictEqual((yield* deliverInOrder(first, "accepts")).events, ["created", "paid"])
  })
}

scenario("the strict order gives an event up after 20 attempts in about an hour", function*() {
  const { events, requests } = yield* deliverInOrder(...Array<Behaviour>(20).fill(400), "accepts")
  assert.deepStrictEqual(events, ["paid"])
  assert.closeTo(Duration.toMinutes(requests[19]!.atMillis - requests[0]!.atMillis), 60, 20)
})

const LOCKS = "docs/guides/locks.md"
const locks = await load(
  "Declined, OrderHost, OrderLocked, Order, Payments",
  ...["class Order", "const OrderLocked", "const OrderHost"].map((text) => listing(LOCKS, text))
)

const openOrder = Effect.fnUntraced(function*({ charge, find }: Provider) {
  const Payments = Layer.succeed(locks.Payments, {
    charge: (key: string) => Effect.filterOrFail(Effect.orDie(charge(key)), Boolean, () => new locks.Declined()),
    find
  })
  yield* Layer.build(Layer.provide(Layer.fresh(locks.OrderHost), Layer.provide(locks.OrderLocked, Payments)))
  const order = yield* (locks.Order.client({ tuid: ["order", 7] }) as Effect.Effect<any>)
  yield* outcomeOf(order.call("Add", { cents: 900 }))
  const options = { timeout: "1 hour" }
  return { pay: outcomeOf(order.call("Pay", options)), cancel: outcomeOf(order.call("Cancel", options)) }
})

scenario("the locked order can be paid after a decline, and then not cancelled", function*() {
  const provider = yield* makeProvider(400, "accepts")
  const { cancel, pay } = yield* openOrder(provider)
  assert.deepStrictEqual(yield* Effect.all([pay, pay, pay, cancel]), ["Declined", "0", "0", "NotOpen"])
  assert.strictEqual(provider.charged(), 1)
})

scenario("the locked order can be cancelled after a decline, and then not paid", function*() {
  const { cancel, pay } = yield* openOrder(yield* makeProvider(400, "accepts"))
  assert.deepStrictEqual(yield* Effect.all([pay, cancel, cancel, pay]), ["Declined", undefined, undefined, "NotOpen"])
})

for (const first of [307, "hangs", "is late"] as const) {
  scenario(`the locked order is charged once after the answer "${first}"`, function*() {
    const provider = yield* makeProvider(first, "accepts")
    assert.strictEqual(yield* (yield* openOrder(provider)).pay, "0")
    assert.strictEqual(provider.charged(), 1)
  })
}

scenario("the locked order is charged once if its payment is repeated after two days", function*() {
  const provider = yield* makeProvider("hangs", "accepts")
  yield* Effect.scoped(Effect.flatMap(openOrder(provider), ({ pay }) => Effect.timeoutOption(pay, "1 second")))
  yield* downtime("2 days")
  const { cancel, pay } = yield* openOrder(provider)
  assert.deepStrictEqual([yield* cancel, yield* pay, provider.charged()], ["NotOpen", "0", 1])
})

const actions = await load(
  "Invoice, invoice, InvoiceActions, Payments",
  IMPORTS,
  listing("docs/guides/actions.md", "const InvoiceActions")
)

const openInvoice = Effect.fnUntraced(function*({ charge, find }: Provider) {
  const Payments = Layer.succeed(actions.Payments, {
    charge: (key: string) => Effect.map(charge(key), (id) => id ? "paid" : "declined"),
    isPaid: (key: string) => Effect.map(find(key), Boolean)
  })
  const Host = Layer.provide(
    actions.Invoice.layerHost(actions.invoice),
    Layer.provide(actions.InvoiceActions, Payments)
  )
  const invoice = yield* (actions.Invoice.client({ tuid: ["a"] }) as Effect.Effect<any>)
  const after = (duration: Duration.Input) => Effect.andThen(runFor(Host, duration), outcomeOf(invoice.state))
  return {
    after,
    pay: (duration: Duration.Input = "5 minutes") =>
      Effect.andThen(outcomeOf(invoice.cast("Pay", { cents: 900 })), after(duration)),
    cancel: Effect.provide(outcomeOf(invoice.call("Cancel")), Host)
  }
})

scenario("the invoice can be paid after a decline, and then not cancelled", function*() {
  const provider = yield* makeProvider(400, "accepts")
  const { cancel, pay } = yield* openInvoice(provider)
  assert.deepStrictEqual(yield* Effect.all([pay(), pay(), pay(), cancel]), ["open", "paid", "paid", "paid"])
  assert.strictEqual(provider.charged(), 1)
})

scenario("the invoice can be cancelled after a decline, and then not paid", function*() {
  const { cancel, pay } = yield* openInvoice(yield* makeProvider(400, "accepts"))
  assert.deepStrictEqual(yield* Effect.all([pay(), cancel, pay()]), ["open", "cancelled", "cancelled"])
})

for (const first of [307, "hangs", "is late"] as const) {
  scenario(`the invoice is charged once after the answer "${first}"`, function*() {
    const provider = yield* makeProvider(first, "accepts")
    assert.deepStrictEqual([yield* (yield* openInvoice(provider)).pay(), provider.charged()], ["paid", 1])
  })
}

scenario("the invoice is charged once if its action is repeated after two days", function*() {
  const provider = yield* makeProvider("hangs", "accepts")
  const { after, pay } = yield* openInvoice(provider)
  assert.strictEqual(yield* pay("1 second"), "charging")
  yield* downtime("2 days")
  assert.deepStrictEqual([yield* after("5 minutes"), provider.charged()], ["paid", 1])
})

scenario("the invoice of a dead action is paid when an operator requeues the action", function*() {
  const { after, cancel, pay } = yield* openInvoice(yield* makeProvider(...Array<Behaviour>(20).fill(503), "accepts"))
  assert.deepStrictEqual([yield* pay("90 minutes"), yield* cancel], ["charging", "charging"])
  assert.strictEqual(yield* Admin.durableActions.requeueAll(actions.Invoice), 1)
  assert.strictEqual(yield* after("1 minute"), "paid")
})
