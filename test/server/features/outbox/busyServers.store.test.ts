/** Tests the ends of many servers' durable actions, while those servers request further ones. */
import { assert, describe } from "@effect/vitest"
import { Effect, Latch, Layer, Schema, Stream } from "effect"
import { Admin, Backend, DgenServer, Tenant } from "effect-dgen"
import { countFinished } from "../../../support/jobEnds.ts"
import { storeSuite } from "../../../support/storeSuite.ts"
import { untilTrue } from "../../../support/until.ts"
import { inTenant, interceptedTenant, makeTests, until } from "../../support.ts"

const SERVERS = Array.from({ length: 48 }, (_, index) => `server ${index};`)

class Shop extends DgenServer.Service<Shop>()("Shop", {
  hosted: true,
  state: Schema.Int,
  messages: { Order: DgenServer.call({ transactional: true }) },
  actions: { Mail: DgenServer.durable({ payload: Schema.Int }) }
}) {}

const shop = Shop.behaviour({
  init: Effect.succeed(0),
  handlers: { Order: (_, orders) => DgenServer.reply(undefined, orders + 1, [Shop.action("Mail", orders)]) }
})

const order = (server: string) => Tenant.transact(shop.callTx("Order", { tuid: [server] }))

/** Starts a worker on a store that counts as remote, and lets the first actions of all servers end at once. */
const endTogether = Effect.fnUntraced(function*(hooks: Parameters<typeof interceptedTenant>[0]) {
  const runs: Array<string> = []
  const gate = Latch.makeUnsafe(false)
  const Mail = (number: number, { tuid }: DgenServer.DurableContext) =>
    Effect.andThen(Effect.sync(() => runs.push(`${tuid[0]}${number}`)), gate.await)
  yield* Effect.forEach(SERVERS, order)
  const remote = Effect.updateService(interceptedTenant(hooks), Backend.Backend, (it) => ({ ...it, isRemote: true }))
  yield* inTenant(yield* remote)(Layer.build(Layer.provide(Shop.layerDurable(), Shop.layerActions({ Mail }))))
  yield* untilTrue(() => runs.length === SERVERS.length)
  yield* gate.open
  yield* until(Tenant.transact(Admin.durableActions.counts(Shop)), ({ pending, running }) => pending + running === 0)
  return runs
})

storeSuite((name, backend) => {
  const test = makeTests(backend, "busy outboxes")

  describe(`${name}: durable actions of busy servers`, () => {
    test(
      "an action that is requested while the previous one ends runs after it, and few other ends are repeated",
      Effect.gen(function*() {
        const RIVALS = 5
        const outside = inTenant(yield* Effect.context<Tenant.Tenant>())
        const rivals: Array<string> = []
        let attempts = 0
        let isOrdering = false
        const before = (request: Backend.CommitRequest) => {
          attempts += countFinished(request)
          const isEnded = (server: string) =>
            request.mutations.some((write) => write.op === "clear" && Buffer.from(write.key).includes(server))
          const server = SERVERS.find((server) => isEnded(server) && !rivals.includes(server))
          if (server === undefined || rivals.length === RIVALS || isOrdering) return Effect.void
          rivals.push(server)
          isOrdering = true
          return Effect.map(Effect.orDie(outside(order(server))), () => void (isOrdering = false))
        }
        const runs = yield* endTogether({ before })
        assert.isAtLeast(rivals.length, 3)
        assert.sameMembers(runs.slice(0, SERVERS.length), SERVERS.map((server) => `${server}0`))
        assert.sameMembers(runs.slice(SERVERS.length), rivals.map((server) => `${server}1`))
        // The whole batch is attempted once, and then in groups. Each further rival repeats only a part of it.
        assert.isBelow(attempts, 4 * SERVERS.length)
        assert.deepStrictEqual(yield* Stream.runCollect(Admin.tenants.check()), [])
      })
    )
  })
})
