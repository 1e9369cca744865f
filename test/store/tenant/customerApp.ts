/** The layer of one customer, for the tests of `Tenant.makeMap`: a host with a timer and an action, and a worker. */
import { Effect, Layer, Schema } from "effect"
import { DgenServer, Jobs, Tenant } from "effect-dgen"

export class Meter extends DgenServer.Service<Meter>()("Meter", {
  hosted: true,
  state: Schema.Int,
  messages: { Next: DgenServer.call({ success: Schema.Int }), Ring: DgenServer.cast({ payload: Schema.String }) },
  actions: { Report: DgenServer.durable({ payload: Schema.String }) }
}) {}

export const Chores = Jobs.make("chores", { data: Schema.String, maxAttempts: 1 })

const MeterHost = Meter.layerHost(Meter.behaviour({
  init: Effect.succeed(0),
  handlers: {
    Next: (_, last) => DgenServer.reply(last + 1, last + 1),
    Ring: (text, count) => DgenServer.noReply(count + 1, [Meter.action("Report", text)])
  }
}))

export const currentId = Effect.map(Tenant.Tenant, ({ path }) => path.at(-1)!)

export const meter = Meter.client({ tuid: ["main"] })

export const next = Effect.flatMap(meter, (client) => client.call("Next", { timeout: "1 minute" }))

/** Returns one layer value for all tenants, and what it has done. `open` has the id of each of its builds that is open. */
export const makeCustomerApp = (chore: (data: string) => Effect.Effect<void, unknown> = () => Effect.void) => {
  const open: Array<string> = []
  const reports: Array<string> = []
  const actions = Meter.layerActions({
    Report: (text) => Effect.map(currentId, (id) => void reports.push(`${id}: ${text}`))
  })
  const noteOpen = Effect.acquireRelease(
    Effect.tap(currentId, (id) => Effect.sync(() => open.push(id))),
    (id) => Effect.sync(() => open.splice(open.indexOf(id), 1))
  )
  const worker = Chores.layerWorker(({ data }) => chore(data), { concurrency: 1 })
  const layer = Layer.provideMerge(Layer.effectDiscard(noteOpen), [Layer.provide(MeterHost, actions), worker])
  return { layer, open, reports }
}
