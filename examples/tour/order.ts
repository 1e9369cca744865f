/** The order server of the README. Both processes of the tour run it. */
import { Console, Effect, Layer, Schedule, Schema } from "effect"
import { DgenServer, SqliteBackend, Tenant } from "effect-dgen"

export class Order extends DgenServer.Service<Order>()("Order", {
  hosted: true,
  // The struct is stored as assigns, the items as components, and the quote as a term.
  state: Schema.Struct({
    items: Schema.Array(Schema.Struct({ id: Schema.String, name: Schema.String })),
    quote: Schema.NullOr(Schema.Int)
  }),
  messages: {
    Add: DgenServer.cast({ payload: { name: Schema.String } }),
    Quote: DgenServer.call({ success: Schema.Int, locks: true })
  },
  actions: { Added: { count: Schema.Int } }
}) {}

// `Add` does not look for duplicates, so a message that took effect twice would show in the items.
const behaviour = Order.behaviour({
  init: Effect.succeed({ items: [], quote: null }),
  handlers: {
    Add: ({ name }, order) => {
      const count = order.items.length + 1
      const items = [...order.items, { id: String(count), name }]
      // A new item changes the price of shipping, so the old quote no longer applies.
      return DgenServer.noReply({ ...order, items, quote: null }, [Order.action("Added", { count })])
    },
    Quote: (_, order) => order.quote === null ? DgenServer.lock(order) : DgenServer.reply(order.quote, order)
  }
})

let requests = 0

/** A stand-in for a carrier's SDK, which throws at its first request. It returns the price of shipping, in cents. */
const askCarrier = Effect.fnUntraced(function*(itemCount: number) {
  if (++requests > 1) return 400 + 50 * itemCount
  yield* Console.log("   the carrier's SDK throws, so the restart Schedule tries again")
  return yield* Effect.die(new Error("connection reset"))
})

const OrderLocked = Order.layerLocked({
  Quote: (_, order) =>
    Effect.map(askCarrier(order.items.length), (quote) => DgenServer.reply(quote, { ...order, quote }))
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
