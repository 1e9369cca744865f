/** The shop of `examples/checkout` with a fake Stripe, and what a test can do to it as a customer or an operator. */
import { assert } from "@effect/vitest"
import { ConfigProvider, type Duration, Effect, Layer, Schema } from "effect"
import { Admin, type Backend, DgenWorkflow, Tenant } from "effect-dgen"
import { HttpRouter, HttpServerError, HttpServerRequest, HttpServerResponse } from "effect/http"
import { Activity, Workflow, type WorkflowEngine } from "effect/workflow"
import * as Fake from "../../../../examples/checkout/fakeStripe.ts"
import { Alerts } from "../../../../examples/checkout/payment/alerts.ts"
import { clientSecret } from "../../../../examples/checkout/payment/pay.ts"
import { SettlementWorker } from "../../../../examples/checkout/payment/settle.ts"
import { isOpen, Payment } from "../../../../examples/checkout/payment/state.ts"
import { NotPaid, StripeApi } from "../../../../examples/checkout/payment/stripe.ts"
import { Routes } from "../../../../examples/checkout/routes.ts"
import { CheckoutWorker, OrderHost, ShipmentWorker, Warehouse } from "../../../../examples/checkout/shop.ts"

/** Every story is about this order. */
export const ORDER = "7"
export const PRICE = { amount: 1900, currency: "eur" }

/** The tenant that the example's commands open. */
const TENANT = ["demo", "checkout"]

export type RequestKind = "create" | "retrieve" | "capture" | "cancel" | "refund"

const kindOf = (url: string): RequestKind =>
  url.endsWith("/payment_intents")
    ? "create"
    : (["capture", "cancel", "refund"] as const).find((kind) => url.includes(`/${kind}`)) ?? "retrieve"

/** Decides what becomes of a worker's request. `send` lets it arrive at Stripe. */
export type Network = (kind: RequestKind, send: () => Promise<Response>) => Promise<Response>

export const errorResponse = (status: number, code?: string) =>
  Response.json({ error: { code, message: `status ${status}` } }, { status })

const sale = { payload: { attempt: Schema.Int }, error: NotPaid }

/** Workflows that use `pay` without the shop. Their function is the story's `Shop.sale`. */
export const Sale = Workflow.make("Sale", { ...sale, idempotencyKey: ({ attempt }) => `${attempt}` })
export const RepairableSale = Workflow.make("RepairableSale", {
  ...sale,
  idempotencyKey: ({ attempt }) => `${attempt}`
})
  .annotate(Workflow.SuspendOnFailure, true)

type Services = Tenant.Tenant | WorkflowEngine.WorkflowEngine | StripeApi
type SaleServices = Services | WorkflowEngine.WorkflowInstance | Effect.Services<typeof Effect.scope>

/** The processes of a shop, which run either without faults or in a simulation. */
export interface Processes {
  /** Runs an effect in the process that serves HTTP. */
  readonly run: <A, E>(effect: Effect.Effect<A, E, Services>) => Effect.Effect<A, E>
  readonly pass: (duration: Duration.Input) => Effect.Effect<void>
  readonly stopFaults: Effect.Effect<void>
}

/** What the customer has at the end, and a pattern for each alert. */
export interface End {
  readonly cents: number
  readonly hasGoods: boolean
  readonly alerts?: ReadonlyArray<RegExp>
}

export const SOLD: End = { cents: 1900, hasGoods: true }
export const NOT_SOLD: End = { cents: 0, hasGoods: false }

export class Shop {
  readonly stripe = new Fake.FakeStripe()
  /** The workers' requests, including those that the network has lost. */
  readonly requests: Array<RequestKind> = []
  readonly alerts = new Map<unknown, string>()
  readonly #secrets = new Set<string>()
  hasGoods = false
  /** What the warehouse does before it ships. */
  warehouse: Effect.Effect<void, Error> = Effect.void
  losesWebhooks = false
  network: Network = (_, send) => send()
  sale: Effect.Effect<unknown, NotPaid, SaleServices> = Effect.void
  processes!: Processes
  /** Kills the running worker. Only a simulation can do that. */
  crash: () => void = () => assert.fail("This story needs a simulation.")

  /** The step with which a `sale` hands over the goods. */
  readonly deliver = Activity.make({ name: "deliver", execute: Effect.sync(() => void (this.hasGoods = true)) })

  /** The process that serves HTTP. Its requests always reach Stripe. */
  readonly httpProcess = OrderHost.pipe(
    Layer.provideMerge([DgenWorkflow.layer(), Layer.succeed(StripeApi, Fake.connect(this.stripe.fetch))]),
    Layer.provideMerge(Tenant.layer(TENANT))
  )

  /** A process that runs the workers, and replays an execution whenever it wakes. */
  workerProcess(afterArrival: () => void = () => {}): Layer.Layer<never, unknown, Backend.Backend> {
    const stripe = Fake.connect((url, init) => {
      const kind = kindOf(String(url))
      this.requests.push(kind)
      return this.network(kind, () => this.stripe.fetch(url, init).finally(afterArrival))
    })
    const ship = () => Effect.map(this.warehouse, () => void (this.hasGoods = true))
    const runSale = () => Effect.asVoid(this.sale)
    return Layer.mergeAll(
      CheckoutWorker,
      SettlementWorker,
      ShipmentWorker,
      OrderHost,
      Alerts.layerWorker(({ data, id }) => Effect.sync(() => void this.alerts.set(id, data))),
      Sale.toLayer(runSale),
      RepairableSale.toLayer(runSale)
    ).pipe(
      Layer.provide([Layer.succeed(StripeApi, stripe), Layer.succeed(Warehouse, { ship })]),
      Layer.provide(DgenWorkflow.layer({ maxCachedRuns: 0 })),
      Layer.provide(Tenant.layer(TENANT)),
      Layer.fresh
    )
  }

  run<A, E>(effect: Effect.Effect<A, E, Services>) {
    return this.processes.run(effect)
  }

  send(request: Request) {
    return Effect.flatten(HttpRouter.toHttpEffect(Routes)).pipe(
      Effect.provideService(HttpServerRequest.HttpServerRequest, HttpServerRequest.fromWeb(request)),
      Effect.catchCause((cause) => Effect.map(HttpServerError.causeResponse(cause), ([response]) => response)),
      Effect.provide(ConfigProvider.layer(ConfigProvider.fromUnknown({ STRIPE_WEBHOOK_SECRET: Fake.WEBHOOK_SECRET }))),
      Effect.scoped,
      Effect.flatMap((response) =>
        Effect.map(
          Effect.promise(() => HttpServerResponse.toWeb(response).text()),
          (text) => ({ status: response.status, text })
        )
      ),
      (effect) => this.run(effect)
    )
  }

  browse(method: "GET" | "POST", path = "", user = "ada") {
    return this.send(new Request(`http://shop/orders/${ORDER}${path}`, { method, headers: { "x-user": user } }))
  }

  deliverEvents(events: ReadonlyArray<object>) {
    return Effect.forEach(
      events,
      (event) => Effect.map(this.send(Fake.webhookRequest(event)), ({ status }) => assert.strictEqual(status, 204))
    )
  }

  /** Delivers Stripe's events, and lets the workers run for this time. */
  wait(duration: Duration.Input) {
    return Effect.gen({ self: this }, function*() {
      const events = this.stripe.events.splice(0)
      if (!this.losesWebhooks) yield* this.deliverEvents(events)
      yield* this.processes.pass(duration)
    })
  }

  /** Waits in steps of a minute, for at most 25 minutes, which is less than a payment's deadline. */
  until<E>(what: string, condition: () => boolean | Effect.Effect<boolean, E, Services>) {
    return Effect.gen({ self: this }, function*() {
      for (let minute = 0; minute < 25; minute++) {
        const result = condition()
        if (Effect.isEffect(result) ? yield* this.run(result) : result) return
        yield* this.wait("1 minute")
      }
      assert.fail(`This has not happened in time: ${what}`)
    })
  }

  untilStatus(status: "paid" | "unpaid") {
    const hasStatus = Effect.map(this.browse("GET"), ({ text }) => JSON.parse(text).status === status)
    return this.until(`the order is ${status}`, () => hasStatus)
  }

  untilExecution(workflow: Workflow.Any, id: string, status: Admin.ExecutionStatus) {
    const get = Tenant.transact(Admin.workflows.get(workflow._tag, id))
    return this.until(`the execution is ${status}`, () => Effect.map(get, (execution) => execution.status === status))
  }

  /** Waits for a payment that the customer has not seen yet. */
  #untilNewPayment() {
    const isNew = (id: string) => !this.#secrets.has(this.stripe.intents.get(id)!.client_secret)
    const read = Tenant.transact(Payment.stateTx([ORDER]))
    return this.until("a payment is open", () => Effect.map(read, (state) => isOpen(state) && isNew(state.id)))
  }

  /** Returns the secret of the order's next payment, as an application without the shop gets it. */
  nextSecret() {
    return Effect.gen({ self: this }, function*() {
      yield* this.#untilNewPayment()
      const secret = (yield* this.run(clientSecret(ORDER)))!
      this.#secrets.add(secret)
      return secret
    })
  }

  /** Places the order over HTTP, and returns the secret of its payment. */
  place() {
    return Effect.gen({ self: this }, function*() {
      assert.strictEqual((yield* this.browse("POST")).status, 202)
      yield* this.#untilNewPayment()
      const secret: string = JSON.parse((yield* this.browse("GET", "/client-secret")).text).clientSecret
      this.#secrets.add(secret)
      return secret
    })
  }

  placeAndPay(method: Fake.Method) {
    return Effect.map(this.place(), (secret) => this.stripe.confirm(secret, method))
  }

  /** Starts a `sale`, pays for it by card, and returns the execution's id with the PaymentIntent. */
  startAndPay(sale: Shop["sale"], workflow: typeof Sale | typeof RepairableSale = Sale) {
    return Effect.gen({ self: this }, function*() {
      this.sale = sale
      const id = yield* this.run(workflow.execute({ attempt: 1 }, { discard: true }))
      return { id, intent: this.stripe.confirm(yield* this.nextSecret(), "card") }
    })
  }

  get cents() {
    return [...this.stripe.intents.values()].reduce((sum, intent) => sum + Fake.centsPaid(intent), 0)
  }

  /** The check after every story. The customer has paid once and has the goods, or paid nothing, or a person knows. */
  assertEnd({ alerts = [], ...expected }: End) {
    return Effect.gen({ self: this }, function*() {
      yield* this.processes.stopFaults
      for (let round = 0; round < 3; round++) yield* this.wait("30 minutes")
      // A browser that is still open must not be able to pay now.
      for (const secret of this.#secrets) this.stripe.authenticate(this.stripe.confirm(secret, "card"))
      const requestsBefore = this.requests.length
      yield* this.wait("10 minutes")

      const end = { cents: this.cents, hasGoods: this.hasGoods }
      const texts = [...this.alerts.values()]
      const isFair = end.cents === 0 || (end.cents === PRICE.amount && end.hasGoods)
      assert.isTrue(isFair || texts.length > 0, `nobody knows of the end ${JSON.stringify(end)}`)

      assert.deepStrictEqual(end, expected)
      assert.lengthOf(texts, alerts.length, texts.join("\n"))
      alerts.forEach((pattern, index) => assert.match(texts[index]!, pattern))
      if (texts.length > 0) return
      assert.deepStrictEqual(this.requests.slice(requestsBefore), [], "a job keeps sending requests without an alert")
      assert.notInclude([...this.stripe.intents.values()].map(({ status }) => status), "requires_capture")
    })
  }
}
