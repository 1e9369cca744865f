/** An application with one component of each kind. The work for the order `BAD` fails for good. */
import { Effect, Layer, Schedule, Schema } from "effect"
import { DgenServer, DgenWorkflow, Jobs } from "effect-dgen"
import { Activity, Workflow } from "effect/workflow"

export const BAD = "bad"

const work = (what: string, order: string) =>
  Effect.andThen(Effect.log(`${what} ${order}`), order === BAD ? Effect.fail("refused") : Effect.void)

export const Mails = Jobs.make("mails", { data: Schema.String, maxAttempts: 1 })

export const Ship = Workflow.make("Ship", {
  payload: { order: Schema.String },
  error: Schema.String,
  idempotencyKey: ({ order }) => order
})

export class Cart extends DgenServer.Service<Cart>()("Cart", {
  hosted: true,
  state: Schema.Int,
  messages: {
    Order: DgenServer.call({ payload: Schema.String }),
    Note: DgenServer.cast({ payload: Schema.String })
  },
  actions: { Charge: DgenServer.durable({ payload: Schema.String, maxAttempts: 1 }) },
  indexes: { orders: DgenServer.index((orders: number) => [[orders]]) },
  events: Schema.String,
  eventRetention: "1 day"
}) {}

const cart = Cart.behaviour({
  init: Effect.succeed(0),
  handlers: {
    Order: Effect.fnUntraced(function*(order, orders) {
      yield* Effect.log(`order ${order}`)
      yield* Mails.add(order, order)
      yield* DgenWorkflow.startTx(Ship, { order })
      return DgenServer.reply(undefined, orders + 1, [Cart.action("Charge", order)])
    }),
    Note: (order, orders) => Effect.as(Effect.orDie(work("note", order)), DgenServer.noReply(orders))
  }
})

export const Shop = Layer.mergeAll(
  Cart.layerHost(cart, { deadLetterThreshold: 1 }).pipe(
    Layer.provide(Cart.layerActions({ Charge: (order) => work("charge", order) }))
  ),
  Cart.layerProjection("totals", () => Effect.void, { retry: Schedule.recurs(0) }),
  Mails.layerWorker(({ data }) => work("mail", data)),
  Ship.toLayer(({ order }) =>
    Effect.andThen(
      Effect.log(`ship ${order}`),
      Activity.make({ name: "pack", error: Schema.String, execute: work("pack", order) })
    )
  )
).pipe(Layer.provideMerge(DgenWorkflow.layer()))
