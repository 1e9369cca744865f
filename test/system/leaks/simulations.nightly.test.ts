/** A simulation kills its processes, so their finalizers never run. Nothing outside the simulation may depend on them. */
import { assert, it } from "@effect/vitest"
import { Effect, Layer, Logger, Schema } from "effect"
import { DgenServer, Tenant } from "effect-dgen"
import { Simulation } from "effect-dgen/testing"
import { scenarios } from "../simulation/scenarios.ts"
import { retainedBytes } from "./measure.ts"

const RUNS = 3

// Together, these use the gauges and the caches of servers, event logs, jobs and workflows.
for (const name of ["hosting", "events", "workflows", "generated"]) {
  it.live(`a finished simulation of the scenario ${name} keeps less than 200 kB`, () =>
    Effect.gen(function*() {
      const { run } = scenarios.find((scenario) => scenario.name === name)!
      const simulate = Effect.replicateEffect(Effect.suspend(() => run(1)), RUNS, { discard: true })
      // The first runs compile the schemas and fill the engine's own caches.
      yield* simulate
      const before = yield* retainedBytes
      yield* simulate
      assert.isBelow(((yield* retainedBytes) - before) / RUNS, 200_000)
    }).pipe(Effect.provide(Logger.layer([]))))
}

class Counter extends DgenServer.Service<Counter>()("Counter", {
  hosted: true,
  state: Schema.Int,
  messages: { Add: DgenServer.call({ success: Schema.Int }) }
}) {}

const behaviour = Counter.behaviour({
  init: Effect.succeed(0),
  handlers: { Add: (_, count) => DgenServer.reply(count, count + 1) }
})

it.live("the maxCacheBytes of a killed host does not change the simulations that follow", () =>
  Effect.gen(function*() {
    const Store = Tenant.layer(["app"])
    const add = Effect.flatMap(Counter.client({ tuid: ["a"] }), (counter) => counter.call("Add"))
    const simulate = (options: { readonly maxCacheBytes?: number }) =>
      Simulation.run(
        { seed: 1, faults: { slowRead: 0.5 } },
        Effect.fnUntraced(function*(world) {
          yield* world.spawn("host", Layer.launch(Layer.provide(Counter.layerHost(behaviour, options), Store)))
          yield* Effect.provide(Effect.replicateEffect(add, 20), Store)
        })
      )
    const first = yield* simulate({})
    const limited = yield* simulate({ maxCacheBytes: 1 })
    assert.notStrictEqual(limited.simulatedMillis, first.simulatedMillis)
    assert.deepStrictEqual(yield* simulate({}), first)
  }))
