import { assert, describe } from "@effect/vitest"
import { Context, Effect, Layer, Schema } from "effect"
import { CurrentLocalHosts } from "../../src/internal/store/messaging/localHosts.ts"
import { CurrentTenant } from "../../src/internal/store/tenant/service.ts"
import { storeSuite } from "../support/storeSuite.ts"
import * as DgenServer from "./hostable.ts"
import { makeTests } from "./support.ts"

const makeCounter = () => {
  class Counter extends DgenServer.HostedService<Counter>()("Counter", {
    state: Schema.Int,
    messages: { Get: DgenServer.call({ success: Schema.Int }) }
  }) {}
  const behaviour = Counter.behaviour({
    init: Effect.succeed(7),
    handlers: { Get: (_, count) => DgenServer.reply(count, count) }
  })
  return { Counter, behaviour }
}

storeSuite((name, backend) =>
  describe(`the helper of the hosted projects on ${name}`, () => {
    const test = makeTests(backend, "hostable")
    const invalid = new DgenServer.InvalidOption({ option: "concurrency", problem: "is wrong" })

    for (const [kind, failure] of [["an error", Effect.fail(invalid)], ["a defect", Effect.die(invalid)]] as const) {
      test(
        `start fails if the host's layer fails with ${kind}`,
        Effect.gen(function*() {
          const { behaviour, Counter } = makeCounter()
          Object.assign(Object.getPrototypeOf(Counter), { layerHost: () => Layer.effectDiscard(failure) })
          const error = yield* Effect.flip(Effect.catchDefect(Counter.start(behaviour, { tuid: ["a"] }), Effect.fail))
          assert.strictEqual(error, invalid)
        })
      )
    }

    test(
      "start runs a host, and a second start in the same tenant layer runs a consumer",
      Effect.gen(function*() {
        const { behaviour, Counter } = makeCounter()
        yield* Counter.start(behaviour, { tuid: ["a"] })
        assert.isTrue(Context.get((yield* CurrentTenant).services, CurrentLocalHosts)!.has("Counter"))
        assert.strictEqual(yield* (yield* Counter.start(behaviour, { tuid: ["a"] })).call("Get"), 7)
      })
    )
  })
)
