/** A tenant in the middle of an incident, for the tests of the pages that show problems. */
import { Effect, Layer, Redacted, Schedule, Schema } from "effect"
import { Admin, DgenServer, Tenant } from "effect-dgen"
import { until } from "../../support/until.ts"
import { tuidParam } from "./support.ts"

const Line = Schema.Struct({ id: Schema.String, product: Schema.String, cents: Schema.Int })

export class Order extends DgenServer.Service<Order>()("Order", {
  hosted: true,
  history: 20,
  state: Schema.Struct({
    customer: Schema.Struct({ name: Schema.String, card: Schema.Redacted(Schema.String) }),
    lines: Schema.Array(Line),
    isPaid: Schema.Boolean
  }),
  messages: {
    Add: DgenServer.cast({ payload: { product: Schema.String, count: Schema.Int } }),
    /** Crashes unless `bank.isUp` is set. */
    Charge: DgenServer.cast({ payload: { cents: Schema.Int } }),
    /** Requests two durable actions, which fail unless `mailer.isUp` is set. */
    Confirm: DgenServer.cast(),
    /** Takes the lock and never releases it. */
    Audit: DgenServer.cast({ locks: true })
  },
  actions: { Email: DgenServer.durable({ payload: { subject: Schema.String }, retry: Schedule.spaced("1 hour") }) },
  events: Schema.Struct({ text: Schema.String }),
  indexes: { paid: DgenServer.index((state) => [[state.isPaid]]) }
}) {}

export const bank = { isUp: false }
export const mailer = { isUp: false }

const behaviour = Order.behaviour({
  init: Effect.succeed({
    customer: { name: "Ada Lovelace", card: Redacted.make("pin-4111") },
    lines: [],
    isPaid: false
  }),
  handlers: {
    Add: ({ count, product }, state) => {
      const added = Array.from(
        { length: count },
        (_, n) => ({ id: `line ${state.lines.length + n}`, product, cents: 250 })
      )
      return DgenServer.noReply({ ...state, lines: [...state.lines, ...added] })
    },
    Charge: ({ cents }, state) =>
      bank.isUp
        ? DgenServer.noReply({ ...state, isPaid: true })
        : Effect.die(new Error(`the bank refused ${cents} cents`)),
    Confirm: (_, state) =>
      DgenServer.noReply(
        { ...state, isPaid: true },
        ["Receipt", "Survey"].map((subject) => Order.action("Email", { subject }))
      ),
    Audit: (_, state) => DgenServer.lock(state)
  }
})

/** Hosts the orders. A failed message is retried after an hour, so an earlier retry is the operator's. */
export const orderHostLayer = Order.layerHost(behaviour, {
  restart: Schedule.spaced("1 hour"),
  lockTimeout: "1 hour",
  shutdownGrace: 0
}).pipe(
  Layer.provide([
    Order.layerLocked({ Audit: () => Effect.never }),
    Order.layerActions({
      Email: () => Effect.suspend(() => mailer.isUp ? Effect.void : Effect.fail(new Error("the mail server is down")))
    })
  ])
)

export const orderDetail = (name: string) => Tenant.transact(Admin.servers.get("Order", [name]))

/** The route of an order's page, which is also the path of its query. */
export const orderRoute = (name: string) => `server?definition=Order&tuid=${tuidParam(name)}`

/** Leaves the order "poisoned" with a crashing message and two messages behind it. */
export const seedPoisonMessage = Effect.gen(function*() {
  bank.isUp = false
  const order = yield* Order.client({ tuid: ["poisoned"] })
  yield* order.cast("Add", { product: "tea", count: 2 })
  yield* until(orderDetail("poisoned"), ({ hasState }) => hasState)
  yield* order.cast("Charge", { cents: 500 })
  for (const product of ["milk", "sugar"]) yield* order.cast("Add", { product, count: 1 })
  yield* until(orderDetail("poisoned"), ({ attempts }) => attempts === 1)
})

/** Leaves the order "blocked" with a failed durable action and another one behind it. */
export const seedBlockedAction = Effect.gen(function*() {
  mailer.isUp = false
  yield* Effect.flatMap(Order.client({ tuid: ["blocked"] }), (order) => order.cast("Confirm"))
  yield* until(orderDetail("blocked"), ({ stuck }) => stuck.includes("blockedActions"))
})

/** Gives the order "large" a state with this many lines. */
export const seedLargeState = (count: number) =>
  Effect.gen(function*() {
    yield* Effect.flatMap(Order.client({ tuid: ["large"] }), (order) => order.cast("Add", { product: "tea", count }))
    yield* until(orderDetail("large"), ({ hasState }) => hasState)
  })

/** Starts the host, and adds the poison message, the blocked action, the locked order "locked" and a failing projection. */
export const seedIncident = Effect.gen(function*() {
  yield* Layer.build(
    Layer.merge(orderHostLayer, Order.layerProjection("revenue", () => Effect.fail("the warehouse is down")))
  )
  yield* Effect.andThen(seedPoisonMessage, seedBlockedAction)
  const locked = yield* Order.client({ tuid: ["locked"] })
  yield* Effect.andThen(locked.emit({ text: "audit requested" }), locked.cast("Audit"))
  yield* until(orderDetail("locked"), ({ lock }) => lock?.process !== undefined)
  yield* until(Tenant.transact(Admin.projections.get("Order", "revenue")), ({ lastError }) => lastError !== undefined)
})
