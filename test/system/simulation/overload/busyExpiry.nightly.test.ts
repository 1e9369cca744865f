/** Tests that the removal of idempotency records does not hold up the calls to busy servers. */
import { assert, it } from "@effect/vitest"
import { Effect, Layer, Logger, Random, Schema } from "effect"
import { DgenServer, Tenant } from "effect-dgen"
import { run } from "../../../../src/testing/Simulation.ts"

class Counter extends DgenServer.Service<Counter>()("Counter", {
  hosted: true,
  state: Schema.Int,
  messages: { Add: DgenServer.call() },
  idempotencyRetention: "5 seconds"
}) {}

const host = Counter.layerHost(Counter.behaviour({
  init: Effect.succeed(0),
  handlers: { Add: (_, count) => DgenServer.reply(undefined, count + 1) }
}))

it.live("no call times out while two hosts on a distant store remove the keys of many busy servers", () =>
  run(
    { seed: 1, faults: { latencyMillis: 100 } },
    Effect.fnUntraced(function*(world) {
      let [sent, failed] = [0, 0]
      const call = Effect.gen(function*() {
        const counter = yield* Counter.client({ tuid: [yield* Random.nextIntBetween(0, 1_500)] })
        yield* Effect.catch(
          counter.call("Add", undefined, { idempotencyKey: `${sent++}` }),
          () => Effect.sync(() => failed++)
        )
      })
      const callers = Effect.replicateEffect(Effect.forever(call), 20, { concurrency: "unbounded" })
      for (const name of ["first", "second"]) {
        yield* world.spawn(name, Effect.provide(callers, Layer.provideMerge(host, Tenant.layer(["busy"]))))
      }
      yield* Effect.sleep("40 seconds")
      assert.isAbove(sent, 1_000)
      assert.strictEqual(failed, 0)
    })
  ).pipe(Effect.provide(Logger.layer([]))))
