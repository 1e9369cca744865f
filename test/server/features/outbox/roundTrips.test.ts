/** Counts the reads for which a commit waits when durable actions are requested and run on a remote store. */
import { assert } from "@effect/vitest"
import { Array as Arr, Effect, Layer, Schema } from "effect"
import { DgenServer, Tenant } from "effect-dgen"
import { memoryTest } from "../../../jobs/queues.ts"
import { remoteTenant } from "../../../support/remoteLink.ts"
import { until, untilTrue } from "../../../support/until.ts"

const ACTIONS = 20

class Shop extends DgenServer.Service<Shop>()("Shop", {
  hosted: true,
  state: Schema.Int,
  messages: { Order: DgenServer.call({ transactional: true }), Note: DgenServer.cast() },
  actions: { Mail: DgenServer.durable({ payload: Schema.Int }) }
}) {}

const shop = Shop.behaviour({
  init: Effect.succeed(0),
  handlers: {
    Order: (_, count) => DgenServer.reply(undefined, count + 1, [Shop.action("Mail", count)]),
    Note: (_, count) => DgenServer.noReply(count + 1, [Shop.action("Mail", count)])
  }
})

const tuid = ["shop"]

/** Background work commits too, so the tests compare the usual commit. */
const median = (counts: ReadonlyArray<number>) => counts.toSorted((a, b) => a - b)[Math.floor(counts.length / 2)]

memoryTest("a worker ends an action and claims the server's next one after one round of reads", function*() {
  yield* Effect.replicateEffect(Tenant.transact(shop.callTx("Order", { tuid })), ACTIONS)
  const { context, link } = yield* remoteTenant
  const runs: Array<number> = []
  const actions = Shop.layerActions({ Mail: (count) => Effect.sync(() => void runs.push(count)) })
  yield* Effect.provide(Layer.build(Layer.provide(Shop.layerDurable(), actions)), context)
  yield* untilTrue(() => runs.length === ACTIONS)
  assert.deepStrictEqual(runs, Arr.range(0, ACTIONS - 1))
  assert.strictEqual(median(link.roundTrips), 1)
})

for (const kind of ["call", "cast"] as const) {
  memoryTest(`a ${kind} that requests an action is handled after one round of reads`, function*() {
    const { context, link } = yield* remoteTenant
    const host = Layer.provide(Shop.layerHost(shop), Shop.layerActions({ Mail: () => Effect.never }))
    const client = yield* Effect.provide(Shop.client({ tuid }), yield* Effect.provide(Layer.build(host), context))
    // The casts come from another tenant layer, so that their own commits are not counted.
    const sender = yield* Shop.client({ tuid })
    for (let count = 1; count <= ACTIONS; count++) {
      yield* kind === "call" ? client.call("Order") : sender.cast("Note")
      yield* until(sender.state, (state) => state === count)
    }
    assert.strictEqual(median(link.roundTrips.slice(-ACTIONS / 2)), 1)
  })
}
