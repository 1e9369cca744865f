/** Tests that the janitor unblocks outboxes, and gives up no action that can still run. */
import { assert } from "@effect/vitest"
import { Effect, Layer, Schema } from "effect"
import { Admin, DgenServer, MemoryBackend, Tenant } from "effect-dgen"
import { Heads } from "../../../../src/internal/server/features/outbox/layout.ts"
import { clearing, overtake } from "../../../support/commits.ts"
import { backgroundStep } from "../../../support/races.ts"
import { withVirtualTime } from "../../../support/virtualTime.ts"
import { makeTests, otherTenantLayer } from "../../support.ts"

const test = makeTests(MemoryBackend.layer, "janitor", (test) => withVirtualTime(test, "60 minutes"))

const messages = { Order: DgenServer.call({ payload: Schema.Array(Schema.String), transactional: true }) }
const options = { hosted: true, state: Schema.Int, messages } as const

class Old extends DgenServer.Service<Old>()("Shop", { ...options, actions: { Mail: DgenServer.durable() } }) {}
class Shop extends DgenServer.Service<Shop>()("Shop", {
  ...options,
  actions: { Ship: DgenServer.durable({ payload: Schema.String, leaseTimeout: "1 hour" }) }
}) {}

const shop = Shop.behaviour({
  init: Effect.succeed(0),
  handlers: {
    Order: (items, state) => DgenServer.reply(undefined, state, items.map((item) => Shop.action("Ship", item)))
  }
})

const order = (server: number, ...items: Array<string>) =>
  Tenant.transact(shop.callTx("Order", items, { tuid: [server] }))

const counts = Tenant.transact(Admin.durableActions.counts(Shop))

/** Runs the janitor of a version that does not declare `Ship`. */
const janitor = Layer.build(
  Layer.fresh(Layer.provide(Old.layerDurable(), Old.layerActions({ Mail: () => Effect.void })))
)

/** Leaves the server's outbox with a head whose job does not exist. */
const loseJob = (server: number) =>
  backgroundStep((tx) =>
    Effect.sync(() => Heads.in(tx.prefix, ["Shop"]).set(tx, [[server]], { tag: "Ship", id: "lost" }))
  )

test(
  "undeclared actions keep their order, and are dead after ten minutes without a worker",
  Effect.gen(function*() {
    yield* Effect.andThen(order(1, "a", "b"), janitor)
    assert.include(yield* Effect.delay(counts, "9 minutes"), { due: 1, delayed: 1, dead: 0 })
    assert.include(yield* Effect.delay(counts, "3 minutes"), { pending: 0, dead: 2 })
  })
)

test(
  "an undeclared action keeps waiting while the only worker that declares it is busy",
  Effect.gen(function*() {
    const worker = Layer.provide(
      Shop.layerDurable({ concurrency: 1 }),
      Shop.layerActions({ Ship: () => Effect.sleep("13 minutes") })
    )
    yield* Effect.all([
      order(1, "a"),
      Effect.provide(Layer.build(worker), yield* otherTenantLayer),
      order(2, "b"),
      janitor
    ])
    assert.include(yield* Effect.delay(counts, "12 minutes"), { running: 1, due: 1, dead: 0 })
  })
)

test(
  "an outbox whose job is lost continues, also behind a page of other outboxes",
  Effect.gen(function*() {
    for (let server = 0; server < 100; server++) yield* loseJob(server)
    yield* Effect.all([order(100, "a", "b"), loseJob(100), janitor])
    assert.include(yield* Effect.delay(counts, 1_000), { delayed: 0 })
  })
)

test(
  "a slow janitor does not skip an action that was requested after another janitor's repair",
  Effect.gen(function*() {
    yield* loseJob(1)
    yield* overtake(janitor, Effect.andThen(janitor, Effect.delay(order(1, "a"), 100)), clearing("head"))
    yield* order(1, "b")
    assert.include(yield* counts, { due: 1, delayed: 1 })
  })
)
