/** Releases of a shop that differ in the fields of a payment. Each kind of work reports the payment that it has run. */
import { Effect, Layer, Schema } from "effect"
import { DgenServer, DgenWorkflow, Jobs } from "effect-dgen"
import { Activity, Workflow } from "effect/workflow"

export interface Payment {
  readonly id: string
  readonly coupon?: string
}

export const COUPON = { coupon: Schema.optionalKey(Schema.String) }

export const withCoupon = (id: string): Payment => ({ id, coupon: "HALF" })

/** Returns a release. Its handlers append lines such as "job HALF" or "job undefined" to `runs`. */
export const makeShop = (runs: Array<string>, fields: Schema.Struct.Fields = {}) => {
  // All releases have the type of the one with a coupon.
  const payload = Schema.Struct({ id: Schema.String, ...fields as typeof COUPON })
  const report = (kind: string, { coupon }: Payment) => Effect.sync(() => void runs.push(`${kind} ${coupon}`))
  class Order extends DgenServer.Service<Order>()("Order", {
    hosted: true,
    state: Schema.Int,
    messages: {
      Pay: DgenServer.cast({ payload }),
      Quote: DgenServer.call({ payload, success: Schema.String }),
      Charged: DgenServer.cast({ payload: Jobs.Ended(payload) }),
      Bill: DgenServer.cast({ payload }),
      Ping: DgenServer.call()
    },
    actions: { Charge: DgenServer.durable({ payload }), Report: DgenServer.durable({ payload: Schema.String }) }
  }) {}
  const behaviour = Order.behaviour({
    init: Effect.succeed(0),
    handlers: {
      Pay: ({ coupon }, state, { timer }) =>
        DgenServer.noReply(state, [Order.action("Report", `${timer ? "timer" : "cast"} ${coupon}`)]),
      Quote: ({ coupon }, state) => DgenServer.reply(`${coupon}`, state),
      Charged: ({ outcome }, state) =>
        DgenServer.noReply(state, [
          Order.action("Report", `end ${outcome._tag === "Finished" && outcome.data.coupon}`)
        ]),
      Bill: (payment, state) => DgenServer.noReply(state, [Order.action("Charge", payment)]),
      Ping: (_, state) => DgenServer.reply(undefined, state)
    }
  })
  const actions = Order.layerActions({
    Charge: (payment) => report("action", payment),
    Report: (line) => Effect.sync(() => void runs.push(line))
  })
  const Charges = Jobs.make("charges", { data: payload })
  const Checkout = Workflow.make("Checkout", { payload, idempotencyKey: ({ id }) => id })
  const host = Layer.provide(Order.layerHost(behaviour), actions)
  const worker = Charges.layerWorker((job) => report("job", job.data))
  const checkout = Checkout.toLayer((payment) =>
    Activity.make({ name: "charge", execute: report("workflow", payment) })
  )
  const receivers = Layer.provideMerge(Layer.mergeAll(host, worker, checkout), DgenWorkflow.layer())
  return { Order, Charges, Checkout, behaviour, actions, host, worker, receivers }
}

export type Shop = ReturnType<typeof makeShop>
