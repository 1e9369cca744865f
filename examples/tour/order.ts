/** The order server of the README. Both processes of the tour run it. */
import { Console, Effect, Layer, Schedule, Schema } from "effect"
import { DgenServer, SqliteBackend, Tenant } from "effect-dgen"

export class Order extends DgenServer.Service<Order>()("Order", {
  hosted: true,
  // The struct is stored as assigns, the items as components, and the receipt as a term.
  state: Schema.Struct({
    items: Schema.Array(Schema.Struct({ id: Schema.String, name: Schema.String })),
    receipt: Schema.NullOr(Schema.String)
  }),
  messages: {
    Add: DgenServer.cast({ payload: { name: Schema.String } }),
    Pay: DgenServer.call({ success: Schema.String, locks: true })
  },
  actions: { Added: { count: Schema.Int } }
}) {}

// `Add` does not look for duplicates, so a message that took effect twice would show in the items.
const behaviour = Order.behaviour({
  init: Effect.succeed({ items: [], receipt: null }),
  handlers: {
    Add: ({ name }, order) => {
      const count = order.items.length + 1
      const items = [...order.items, { id: String(count), name }]
      return DgenServer.noReply({ ...order, items }, [Order.action("Added", { count })])
    },
    Pay: (_, order) => order.receipt === null ? DgenServer.lock(order) : DgenServer.reply(order.receipt, order)
  }
})

/** A stand-in for a bank's SDK, which throws at its first request. */
let requests = 0
const charge = Effect.gen(function*() {
  if (++requests > 1) return "R-1"
  yield* Console.log("   the bank's SDK throws, so the restart Schedule tries again")
  return yield* Effect.die(new Error("connection reset"))
})

const OrderLocked = Order.layerLocked({
  Pay: () =>
    Effect.map(charge, (receipt) => DgenServer.update((order) => DgenServer.reply(receipt, { ...order, receipt })))
})

/** Each process provides its own layer of actions. */
export const OrderHost = Order.layerHost(behaviour, {
  restart: Schedule.exponential("100 millis"),
  // Without a threshold, the first crash of a locked handler would dead-letter its message.
  deadLetterThreshold: 5,
  lockTimeout: "30 seconds",
  // By default a host would handle the whole queue in one commit, before the tour could kill it.
  consumeK: 1,
  heartbeatTimeout: "500 millis"
}).pipe(Layer.provide(OrderLocked))

export const layerStore = (filename: string) => Layer.provide(Tenant.layer(["shop"]), SqliteBackend.layer({ filename }))
