/** An application that uses every kind of component, and the edits that a deploy can make to it. */
import { Effect, Layer, Schema } from "effect"
import { DgenPersistence, DgenServer, DgenWorkflow, Jobs, type Transaction } from "effect-dgen"
import { PersistedQueue } from "effect/persistence"
import { Activity, DurableDeferred, DurableQueue, Workflow } from "effect/workflow"

type Shape = "state" | "started state" | "payload" | "event" | "action" | "job" | "batch job" | "result" | "element"

type Name = "Cart" | "Remind" | "Mailed" | "Notify" | "mails" | "nightly" | "totals" | "Order" | "charge" | "packing"

export type Edit =
  | `require a field in ${Shape}`
  | `rename a field in ${Shape}`
  | `rename ${Name}`
  | "change the index"
  | "raise the index version"
  | "make the index unique"
  | "throw in the index"
  | "narrow the tuid"
  | "migrate"
  | "throw in the migration"

const Value = Schema.Struct({ n: Schema.Int, note: Schema.optional(Schema.String) })

/** Decodes every stored value, and loses its `n`. */
const Renamed = Schema.Struct({
  count: Schema.optional(Schema.Int),
  note: Schema.optional(Schema.String)
})

/** A value that the schemas accept before and after an edit. */
const ANY_SHAPE = { n: 1, added: "" }

export const Approval = DurableDeferred.make("approval")

/** Returns the application after some edits. The types stay those of the original. `ran` gets each piece of work. */
export const makeShop = (...edits: ReadonlyArray<Edit>) => {
  const has = (edit: Edit) => edits.includes(edit)
  const named = <const N extends Name>(name: N) => (has(`rename ${name}`) ? `${name}New` : name) as N
  const shape = (what: Shape) => {
    if (has(`rename a field in ${what}`)) return Renamed as never
    return has(`require a field in ${what}`) ? Schema.Struct({ ...Value.fields, added: Schema.String }) as never : Value
  }
  const keyed = <const N extends Name, A>(name: N, value: A) => ({ [named(name)]: value }) as Record<N, A>
  const ran: Array<string> = []
  const run = (what: string) => Effect.sync(() => void ran.push(what))
  const unless = <A>(edit: Edit, value: A) => {
    if (has(edit)) throw new Error("a bug")
    return value
  }

  const first = DgenServer.versions(shape("state"))
  const Cart = DgenServer.Service<"Cart">()(named("Cart"), {
    hosted: true,
    tuid: Schema.Tuple([has("narrow the tuid") ? Schema.Int.check(Schema.isLessThan(1)) : Schema.Int]),
    state: has("migrate") ? first.to(Value, (state) => unless("throw in the migration", state)) : first,
    events: shape("event"),
    history: 20,
    messages: {
      Add: DgenServer.call({ transactional: true }),
      Pay: DgenServer.call({ transactional: true }),
      ...keyed("Remind", DgenServer.cast({ payload: shape("payload") })),
      ...keyed("Mailed", DgenServer.cast({ payload: Jobs.Ended(Value) }))
    },
    actions: keyed("Notify", DgenServer.durable({ payload: shape("action") })),
    indexes: {
      size: DgenServer.index(({ n }) => unless("throw in the index", [[has("change the index") ? -n : n]]), {
        version: has("raise the index version") ? 2 : 1,
        unique: has("make the index unique")
      })
    }
  })
  const ignore = (_: unknown, state: typeof Value.Type) => DgenServer.noReply(state)
  const behaviour = Cart.behaviour({
    init: Effect.succeed({ n: 0 }),
    handlers: {
      Add: (_, { n }) => Effect.as(Cart.emitSelfTx({ n }), DgenServer.reply(undefined, { n: n + 1 })),
      Pay: (_, state) =>
        DgenServer.reply(undefined, state, [Cart.action("Notify", state), Cart.action("Notify", state)]),
      ...keyed("Remind", ignore),
      ...keyed("Mailed", ignore)
    }
  })
  // The type of `callTx` needs a class, which an exported function cannot return.
  const callTx = behaviour.callTx as (
    tag: "Add" | "Pay",
    address: { readonly tuid: readonly [number] }
  ) => Effect.Effect<void, never, Transaction.Transaction>
  const actions = Cart.layerActions(keyed("Notify", () => run("action")))

  const Stock = DgenServer.Service<"Stock">()("Stock", {
    state: shape("started state"),
    messages: { Get: DgenServer.call({ success: Schema.Int }) }
  })
  const stock = Stock.behaviour({
    init: Effect.succeed({ n: 0 }),
    handlers: { Get: (_, state) => DgenServer.reply(state.n, state) }
  })

  const Mails = Jobs.make(named("mails"), { data: shape("job") })
  const Rows = Jobs.make("rows", { data: shape("batch job") })
  const Packing = DurableQueue.make({ name: named("packing"), payload: shape("element"), idempotencyKey: () => "box" })
  const Order = Workflow.make(named("Order"), { payload: { id: Schema.Int }, idempotencyKey: ({ id }) => String(id) })
  const orders = Order.toLayer(Effect.fnUntraced(function*({ id }) {
    yield* Activity.make({
      name: named("charge"),
      success: shape("result"),
      execute: Effect.as(run("charge"), { n: 1 })
    })
    yield* id === 0 ? DurableQueue.process(Packing, ANY_SHAPE) : DurableDeferred.await(Approval)
  }))
  const engine = Layer.merge(
    DgenWorkflow.layer(),
    Layer.provideMerge(PersistedQueue.layer, DgenPersistence.layerPersistedQueue)
  )

  /** The components that consume no message and no job. */
  const passive = Layer.mergeAll(
    orders,
    Stock.layer(stock),
    Cart.layerProjection(named("totals"), () => run("projection"), { onDelete: () => Effect.void }),
    Rows.layerCron(named("nightly"), { cron: "0 0 29 2 *", data: ANY_SHAPE })
  ).pipe(Layer.provideMerge(engine))
  const layer = Layer.mergeAll(
    Cart.layerHost(behaviour),
    Cart.layerInline(behaviour),
    Cart.layerDurable(),
    Mails.layerWorker(() => run("job")),
    Rows.layerBatchWorker(() => run("batch")),
    DurableQueue.worker(Packing, () => run("element")),
    PersistedQueue.layerCleanup({ timeToLive: 0 })
  ).pipe(Layer.provide(actions), Layer.provideMerge(passive))
  return { Cart, Mails, Order, Rows, Stock, behaviour, callTx, layer, passive, ran, stock }
}

export default makeShop().layer
