/** Tests many concurrent open calls from one process whose replies arrive through the store. */
import { assert, describe, inject, it } from "@effect/vitest"
import { Context, Effect, Fiber, Layer, Logger, Schema } from "effect"
import { Backend, Tenant } from "effect-dgen"
import { CurrentTenant } from "../../../../src/internal/store/tenant/service.ts"
import { storeSuite } from "../../../support/storeSuite.ts"
import { byTier } from "../../../support/tier.ts"
import { until } from "../../../support/until.ts"
import * as DgenServer from "../../hostable.ts"

class Counter extends DgenServer.Service<Counter>()("Counter", {
  state: Schema.Int,
  messages: { Add: DgenServer.call({ success: Schema.Int }) }
}) {}

const behaviour = Counter.behaviour({
  init: Effect.succeed(0),
  handlers: { Add: (_, state) => DgenServer.reply(state + 1, state + 1) }
})

/** Wraps a backend to count the watches that its commits register. */
const counting = (backend: Backend.Backend["Service"], armed: { count: number }): Backend.Backend["Service"] => ({
  ...backend,
  begin: Effect.map(backend.begin, (driver): Backend.DriverTransaction => ({
    readVersion: driver.readVersion,
    get: (key) => driver.get(key),
    getRange: (begin, end, options) => driver.getRange(begin, end, options),
    commit: (request, onPreCommitted) => {
      armed.count += request.watches.length
      return driver.commit(request, onPreCommitted)
    },
    close: () => driver.close()
  }))
})

storeSuite((name, backend) => {
  // The limits on watches and notifications show only on a database server.
  const isRemote = ["postgres", "foundationdb"].includes(inject("store")) && !inject("hosted")
  const count = isRemote && inject("fullTier") ? 20_000 : byTier({ quick: 200, full: 2_000 })
  describe(`${name}: open calls`, () => {
    const armed = { count: 0 }
    const counted = Layer.effect(
      Backend.Backend,
      Effect.map(Layer.build(backend), (context) => counting(Context.get(context, Backend.Backend), armed))
    )
    it.live(`${count} open calls share a few watches, and all receive replies`, () =>
      Effect.gen(function*() {
        const tenant = yield* CurrentTenant
        // The callers have their own tenant layer, like another process, so their replies arrive through the store.
        const replies = yield* Effect.gen(function*() {
          const client = yield* Counter.client()
          const call = client.call("Add", undefined, { timeout: "10 minutes" })
          const calling = yield* Effect.forkChild(
            Effect.all(Array.from({ length: count }, () => call), { concurrency: "unbounded" })
          )
          // Further calls to one server wait for admission.
          yield* until(client.queueLength, (length) => length >= Math.min(count, 2_000))
          assert.isBelow(armed.count, 20)
          yield* Effect.provideService(
            Counter.start(behaviour, { tuid: ["Counter"], consumeK: 500 }),
            CurrentTenant,
            tenant
          )
          return yield* Fiber.join(calling)
        }).pipe(Effect.provide(Layer.fresh(Tenant.layer(tenant.path))))
        assert.deepStrictEqual([...replies].sort((a, b) => a - b), Array.from({ length: count }, (_, i) => i + 1))
      }).pipe(
        Effect.scoped,
        Effect.provide(Tenant.layer(["open calls"]).pipe(Layer.provideMerge(counted))),
        Effect.provide(Logger.layer([]))
      ), 300_000)
  })
})
