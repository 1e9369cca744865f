/** Tests the problems of work that a worker retries forever, under the default options. */
import { assert } from "@effect/vitest"
import { Effect, Layer, Schema } from "effect"
import { Admin, DgenServer, Tenant } from "effect-dgen"
import { makeWork, memoryTest } from "../../jobs/queues.ts"

class Shop extends DgenServer.Service<Shop>()("Shop", {
  hosted: true,
  state: Schema.Null,
  messages: { Order: DgenServer.cast() },
  actions: { Ship: DgenServer.durable({}) }
}) {}

const shop = Shop.behaviour({
  init: Effect.succeed(null),
  handlers: { Order: () => DgenServer.noReply(null, [Shop.action("Ship", undefined)]) }
})

memoryTest("a job and a durable action that fail in every attempt are each one problem after an hour", function*() {
  const Work = makeWork()
  yield* Layer.build(Layer.merge(
    Work.layerWorker((_, { update }) => Effect.andThen(update("10 %"), Effect.fail("down"))),
    Layer.provide(Shop.layerHost(shop), Shop.layerActions({ Ship: () => Effect.fail("down") }))
  ))
  yield* Tenant.transact(Effect.all([Work.add(1, "0 %"), Shop.castTx("Order", undefined, { tuid: ["ada"] })]))
  const tags = Effect.map(Admin.tenants.problems(), ({ items }) => items.map(({ _tag }) => _tag))
  assert.deepStrictEqual(yield* Effect.delay(tags, "59 minutes"), ["blockedActions"])
  // The default retry waits for at most five minutes.
  assert.deepStrictEqual(yield* Effect.delay(tags, "7 minutes"), ["blockedActions", "failingJobs"])
})
