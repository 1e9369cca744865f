/** Counts the requests that a single durable action sends to PostgreSQL. */
import { assert } from "@effect/vitest"
import { Effect, Layer, Schema } from "effect"
import { DgenServer, PostgresBackend, Tenant } from "effect-dgen"
import { vi } from "vitest"
import { ClaimLoop } from "../../../../src/internal/jobs/worker/claimLoop.ts"
import { countingProxy } from "../../../backend/postgres/countingProxy.ts"
import { freshSchema, server } from "../../../backend/postgres/support.ts"
import { withoutTimersFrom } from "../../../support/fallbackTimers.ts"
import { itFrozen } from "../../../support/frozenTime.ts"
import { untilTrue } from "../../../support/until.ts"

const ACTIONS = 30

class Shop extends DgenServer.Service<Shop>()("Shop", {
  hosted: true,
  state: Schema.Int,
  messages: { Order: DgenServer.call() },
  actions: { Mail: DgenServer.durable() }
}) {}

const shop = Shop.behaviour({
  init: Effect.succeed(0),
  handlers: { Order: (_, count) => DgenServer.reply(undefined, count + 1, [Shop.action("Mail")]) }
})

itFrozen("a call and its durable action take three round trips: a read, and a commit each", function*() {
  // The driver ends the snapshot of a connection that stays idle, which a slow machine would add to the counts.
  yield* withoutTimersFrom(100)
  // A worker removes a job when its end has committed. Asking the store would add to the counts.
  const ends = yield* Effect.acquireRelease(
    Effect.sync(() => vi.spyOn(ClaimLoop.prototype, "remove")),
    (spy) => Effect.sync(() => spy.mockRestore())
  )
  const proxy = yield* countingProxy(server)
  const context = yield* Layer.build(
    Shop.layerHost(shop).pipe(
      Layer.provide(Shop.layerActions({ Mail: () => Effect.void })),
      Layer.provideMerge(Tenant.layer(["shop"])),
      Layer.provide(PostgresBackend.layer({ url: proxy.url, schema: freshSchema() }))
    )
  )
  const client = yield* Effect.provideContext(Shop.client({ tuid: ["shop"] }), context)
  const counts: Array<number> = []
  while (counts.length < ACTIONS) {
    const before = proxy.roundTrips()
    yield* client.call("Order")
    yield* untilTrue(() => ends.mock.calls.length > counts.length)
    counts.push(proxy.roundTrips() - before)
  }
  // Background work only adds round trips, and adds more on a slow machine, so the lowest count applies.
  assert.strictEqual(Math.min(...counts), 3, `${counts}`)
})
