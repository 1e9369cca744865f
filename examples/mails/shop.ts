/**
 * A shop that confirms each order by email. The email is a durable action: the transaction that places the order also
 * writes the action to the outbox, where it stays until it succeeds, even if the process crashes. The action runs at
 * least once, always with the same id, so an email service whose HTTP API takes an idempotency key can deduplicate it.
 * SMTP has no such key: see "Send a mail" in docs/how-to/job-recipes.md.
 */
import { Context, Effect, Layer, Schema } from "effect"
import { DgenServer, SqliteBackend, Tenant } from "effect-dgen"

/** The email service's HTTP API. It sends at most one email per id. */
export class Mailer extends Context.Service<Mailer, {
  readonly send: (mail: { readonly id: string; readonly to: string; readonly text: string }) => Effect.Effect<void>
}>()("examples/Mailer") {}

export class Customer extends DgenServer.Service<Customer>()("Customer", {
  hosted: true,
  tuid: Schema.Tuple([Schema.Literal("customer"), Schema.String]),
  state: Schema.Struct({ orders: Schema.Int }),
  messages: { Order: DgenServer.call({ payload: { item: Schema.String }, success: Schema.Int }) },
  actions: {
    Confirm: DgenServer.durable({
      payload: { order: Schema.Int, item: Schema.String },
      // If the worker sends no heartbeat for this long, another worker retries the action.
      leaseTimeout: "500 millis"
    })
  }
}) {}

const behaviour = Customer.behaviour({
  init: Effect.succeed({ orders: 0 }),
  handlers: {
    Order: ({ item }, state) => {
      const order = state.orders + 1
      return DgenServer.reply(order, { ...state, orders: order }, [Customer.action("Confirm", { order, item })])
    }
  }
})

const CustomerActions = Customer.layerActions({
  Confirm: Effect.fnUntraced(function*({ item, order }, { id, tuid }) {
    const mailer = yield* Mailer
    yield* Effect.timeout(mailer.send({ id, to: tuid[1], text: `order ${order}: ${item}` }), "30 seconds")
  })
})

/** Hosts all customers and runs their durable actions. */
export const CustomerHost = Customer.layerHost(behaviour).pipe(Layer.provide(CustomerActions))

export const tenantLayer = (filename: string) =>
  Tenant.layer(["demo", "mails"]).pipe(Layer.provide(SqliteBackend.layer({ filename })))
