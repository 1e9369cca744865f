/** Tests components whose scope outlives their tenant layer or store. They must stop instead of retrying. */
import { assert, describe, it } from "@effect/vitest"
import { Effect, Exit, Layer, Schema, Scope } from "effect"
import { DgenServer, Jobs, MemoryBackend, Tenant } from "effect-dgen"
import { pass } from "../../jobs/support.ts"
import { captureLogs } from "../../server/support.ts"
import { hostLayer } from "../../system/simulation/counters.ts"

class Pinger
  extends DgenServer.Service<Pinger>()("Pinger", { state: Schema.Int, messages: { Ping: DgenServer.call() } })
{}

const behaviour = Pinger.behaviour({
  init: Effect.succeed(0),
  handlers: { Ping: (_, state) => DgenServer.reply(undefined, state) }
})

const Mail = Jobs.make("mail", { data: Schema.String })

const tenant = Tenant.layer(["outliving"])

const passMinutes = Effect.repeat(pass("10 seconds"), { times: 20 })

const layers: Record<string, Layer.Layer<never, unknown, Tenant.Tenant>> = {
  "a host": hostLayer(),
  "a worker": Mail.layerWorker(() => Effect.never, { shutdownGrace: 0 }),
  "a batch worker": Mail.layerBatchWorker(() => Effect.never, { shutdownGrace: 0 }),
  "a schedule": Mail.layerCron("often", { cron: "* * * * *", data: "hello" })
}

describe("components that outlive their store", () => {
  for (const [description, layer] of Object.entries(layers)) {
    it.effect(`${description} stops without logging when its tenant layer closes`, () => {
      const logs = captureLogs()
      return Effect.gen(function*() {
        const used = Effect.all([Layer.build(layer), Tenant.transact(Mail.add(1, "hello")), pass("1 second")])
        yield* Effect.provide(used, Layer.provide(tenant, MemoryBackend.layer))
        yield* passMinutes
        assert.deepStrictEqual(logs.lines.slice(0, 1), [])
      }).pipe(Effect.provide(logs.layer))
    })
  }

  it.effect("a server whose store was provided only to start stops and reports that the store was closed", () =>
    Effect.gen(function*() {
      const store = Layer.provide(tenant, MemoryBackend.layer)
      const server = yield* Effect.provide(Pinger.start(behaviour, { tuid: ["Pinger"] }), store)
      yield* passMinutes
      assert.include((yield* Effect.flip(server.call("Ping"))).message, "the store was closed")
    }).pipe(Effect.provide(captureLogs().layer)))

  it.effect("a server whose store closes before its tenant layer stops and reports that the store was closed", () =>
    Effect.gen(function*() {
      const scope = yield* Scope.fork(yield* Effect.scope)
      const store = yield* Layer.buildWithScope(MemoryBackend.layer, scope)
      const context = yield* Effect.provideContext(Layer.build(tenant), store)
      const server = yield* Effect.provideContext(Pinger.start(behaviour, { tuid: ["Pinger"] }), context)
      yield* Scope.close(scope, Exit.void)
      yield* passMinutes
      const error = yield* Effect.flip(server.call("Ping"))
      assert.deepInclude({ ...error }, { _tag: "ServerStopped", reason: "the store was closed" })
    }).pipe(Effect.provide(captureLogs().layer)))
})
