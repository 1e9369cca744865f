/** The order of docs/guides/locks.md as a started server, so that a test can stop it or run it twice. */
import { Context, Effect, Exit, Schema } from "effect"
import { DgenServer } from "effect-dgen"

class Declined extends Schema.TaggedError<Declined>()("Declined", {}) {}
class EmptyOrder extends Schema.TaggedError<EmptyOrder>()("EmptyOrder", {}) {}
class NotOpen extends Schema.TaggedError<NotOpen>()("NotOpen", {}) {}

const Cents = Schema.Int.check(Schema.isBetween({ minimum: 1, maximum: 10_000_000 }))

class Order extends DgenServer.Service<Order>()("Order", {
  state: Schema.Struct({
    status: Schema.Literals(["open", "paying", "paid", "cancelled"]),
    cents: Schema.Int,
    declines: Schema.Int,
    receipt: Schema.optionalKey(Schema.String)
  }),
  messages: {
    Add: DgenServer.call({ payload: { cents: Cents }, error: NotOpen }),
    Cancel: DgenServer.call({ error: NotOpen }),
    Pay: DgenServer.call({
      success: Schema.String,
      error: Schema.Union([Declined, EmptyOrder, NotOpen]),
      locks: true
    })
  }
}) {}

const behaviour = Order.behaviour({
  init: Effect.succeed({ status: "open", cents: 0, declines: 0 }),
  handlers: {
    Add: ({ cents }, order) =>
      order.status === "open"
        ? DgenServer.reply(undefined, { ...order, cents: order.cents + cents })
        : Effect.fail(new NotOpen()),
    Cancel: (_, order) =>
      order.status === "open" || order.status === "cancelled"
        ? DgenServer.reply(undefined, { ...order, status: "cancelled" })
        : Effect.fail(new NotOpen()),
    Pay: (_, order) => {
      if (order.status === "cancelled") return Effect.fail(new NotOpen())
      if (order.cents === 0) return Effect.fail(new EmptyOrder())
      if (order.receipt !== undefined) return DgenServer.reply(order.receipt, order)
      return DgenServer.lock({ ...order, status: "paying" })
    }
  }
})

class Payments extends Context.Service<Payments, {
  /** Returns a receipt. Repeats its first answer for each key, even a decline. */
  charge(key: string, cents: number): Effect.Effect<string, Declined>
  /** Searches for the receipt of a charge that was stored with this key. */
  find(key: string): Effect.Effect<string | undefined>
}>()("Payments") {}

const OrderLocked = Order.layerLocked({
  Pay: Effect.fnUntraced(function*(_, { cents, declines }, { from, tuid }) {
    const payments = yield* Payments
    const key = JSON.stringify([...tuid, declines])
    const found = yield* payments.find(key)
    const charge = found ? Effect.succeed(found) : payments.charge(key, cents)
    const result = yield* Effect.result(charge)
    return DgenServer.update(Effect.fnUntraced(function*(order) {
      if (result._tag === "Success") {
        const receipt = result.success
        return DgenServer.reply(receipt, { ...order, status: "paid", receipt })
      }
      // A failure would leave the order at "paying", so send the error as a reply.
      yield* Order.replyTo(from, Exit.fail(result.failure))
      return DgenServer.noReply({ ...order, status: "open", declines: declines + 1 })
    }))
  })
})

export { behaviour, Declined, Order, OrderLocked, Payments }
