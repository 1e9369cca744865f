/** Tests that a list of servers reads little for a healthy server, and still finds what is stored about the others. */
import { assert } from "@effect/vitest"
import { Array as Arr, Effect, Layer, Schema } from "effect"
import { Admin, DgenServer, Tenant } from "effect-dgen"
import { memoryTest } from "../../jobs/queues.ts"
import { interceptedTenant, until } from "../../server/support.ts"

class Shop extends DgenServer.Service<Shop>()("Shop", {
  hosted: true,
  state: Schema.Int,
  indexes: { byCount: DgenServer.index((count: number) => [[count]]) },
  messages: { Order: DgenServer.call({ payload: Schema.Int, transactional: true }) },
  actions: { Mail: DgenServer.durable({ maxAttempts: 1 }) }
}) {}

const shop = Shop.behaviour({
  init: Effect.succeed(0),
  handlers: {
    Order: (mails, count) =>
      DgenServer.reply(undefined, count + 1, Array.from({ length: mails }, () => Shop.action("Mail")))
  }
})

/** Creates a server for each element, which requests that many durable actions. */
const request = (mails: ReadonlyArray<number>) =>
  Effect.forEach(mails, (count, index) => Tenant.transact(shop.callTx("Order", count, { tuid: [index] })))

const list = (limit: number) => Tenant.transact(Admin.servers.list({ definition: "Shop", limit }))

memoryTest("a list makes two reads for each idle server", function*() {
  yield* request(Arr.replicate(0, 60).with(59, 1))
  let reads = 0
  const counted = yield* interceptedTenant({ gets: () => reads++, reads: () => reads++ })
  const countReads = Effect.fnUntraced(function*(limit: number) {
    const before = reads
    assert.lengthOf((yield* Effect.provideContext(list(limit), counted)).items, limit)
    return reads - before
  })
  yield* countReads(1)
  assert.strictEqual((yield* countReads(50)) - (yield* countReads(10)), 2 * 40)
})

memoryTest("a list counts the pending actions of exactly the servers that have some", function*() {
  const mails = [0, 2, 0, 0, 1, 3, 0]
  yield* request(mails)
  assert.deepStrictEqual((yield* list(10)).items.map(({ pendingActions }) => pendingActions), mails)
})

memoryTest(
  "a list finds the dead actions of a server behind one that has more of them than the list has servers",
  function*() {
    yield* request([0, 10, 0, 1, 0])
    yield* Layer.build(Layer.provide(Shop.layerDurable(), Shop.layerActions({ Mail: () => Effect.fail("refused") })))
    yield* until(Tenant.transact(Admin.durableActions.counts(Shop)), ({ dead }) => dead === 11)
    assert.deepStrictEqual((yield* list(10)).items.map(({ stuck }) => stuck), [
      [],
      ["deadActions"],
      [],
      ["deadActions"],
      []
    ])
  }
)
