/** The application of the growth soak. Its live data is bounded, because everything that it stores has a short retention. */
import { Effect, Layer, Schema, Stream } from "effect"
import { Admin, DgenServer, DgenWorkflow, Jobs, PostgresBackend, Tenant } from "effect-dgen"
import { Workflow } from "effect/workflow"

/** What a call does besides incrementing its server's `calls`. */
const FEATURES = ["plain", "key", "event", "index", "cast", "timer", "job", "workflow"] as const

/** The features that later increment `followUps` of the same server. */
const FOLLOWED_UP = new Set(["cast", "timer", "job", "workflow"])

const SERVERS = 200

const RETENTION = "1 minute"

class Order extends DgenServer.Service<Order>()("Order", {
  hosted: true,
  state: Schema.Struct({ calls: Schema.Int, followUps: Schema.Int, name: Schema.optional(Schema.String) }),
  events: Schema.String,
  eventRetention: RETENTION,
  idempotencyRetention: RETENTION,
  indexes: { byName: DgenServer.index(({ name }) => name === undefined ? [] : [[name]], { unique: true }) },
  messages: {
    Do: DgenServer.call({ payload: { feature: Schema.Literals(FEATURES), id: Schema.String } }),
    FollowUp: DgenServer.cast()
  }
}) {}

const Mail = Jobs.make("mail", { data: Schema.Int, retention: RETENTION })

const Checkout = Workflow.make("Checkout", {
  payload: { id: Schema.String, server: Schema.Int },
  idempotencyKey: ({ id }) => id
})

const followUpTx = (server: number) => Effect.orDie(Order.castTx("FollowUp", undefined, { tuid: [server] }))

const order = Order.behaviour({
  init: Effect.succeed({ calls: 0, followUps: 0 }),
  handlers: {
    Do: Effect.fnUntraced(function*({ feature, id }, state, { tuid }) {
      const server = Number(tuid[0])
      if (feature === "event") yield* Order.emitSelfTx(id)
      if (feature === "cast") yield* followUpTx(server)
      if (feature === "timer") yield* Effect.orDie(Order.castLaterSelfTx("FollowUp", { delay: "1 second", id }))
      if (feature === "job") yield* Effect.orDie(Mail.add(id, server))
      if (feature === "workflow") yield* Effect.orDie(DgenWorkflow.startTx(Checkout, { id, server }))
      return DgenServer.reply(undefined, { ...state, calls: state.calls + 1, ...feature === "index" && { name: id } })
    }),
    FollowUp: (_, state) => DgenServer.noReply({ ...state, followUps: state.followUps + 1 })
  }
})

export const layerStore = (url: string) => Layer.provide(Tenant.layer(["soak"]), PostgresBackend.layer({ url }))

export const layerReplica = Layer.mergeAll(
  Order.layerHost(order),
  // A job can run twice, so its message has an idempotency key.
  Mail.layerWorker(({ data, id }) =>
    Effect.flatMap(
      Order.client({ tuid: [data] }),
      (client) => client.cast("FollowUp", undefined, { idempotencyKey: `job ${id}` })
    )
  ),
  Checkout.toLayer(({ server }) => DgenWorkflow.activityTx({ name: "follow up", execute: followUpTx(server) }))
).pipe(Layer.provide(DgenWorkflow.layer({ retention: RETENTION })))

/** Makes the `n`th call of a replica. Returns the number of follow-ups that the call causes. */
export const call = Effect.fnUntraced(function*(replica: number, n: number) {
  const [feature, id] = [FEATURES[n % FEATURES.length]!, `${replica} ${n}`]
  const client = yield* Order.client({ tuid: [(Math.floor(n / FEATURES.length) * 7 + n + replica * 101) % SERVERS] })
  yield* client.call("Do", { feature, id }, { timeout: "1 minute", ...feature === "key" && { idempotencyKey: id } })
  return FOLLOWED_UP.has(feature) ? 1 : 0
})

/** Sums the counters of all servers. */
export const readTotals = Effect.gen(function*() {
  const totals = { calls: 0, followUps: 0 }
  for (let server = 0; server < SERVERS; server++) {
    const state = yield* (yield* Order.client({ tuid: [server] })).state
    totals.calls += state?.calls ?? 0
    totals.followUps += state?.followUps ?? 0
  }
  return totals
})

export const findDamage = Stream.runCollect(Admin.tenants.check())
