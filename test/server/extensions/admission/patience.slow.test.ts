import { assert } from "@effect/vitest"
import { Effect, Fiber, Layer, Logger, Schema } from "effect"
import { DgenServer, Tenant } from "effect-dgen"
import { memoryWithCommitHook } from "../../../support/driver.ts"
import { itVirtual } from "../../../support/itVirtual.ts"

class Shop extends DgenServer.Service<Shop>()("Shop", {
  hosted: true,
  state: Schema.Int,
  messages: { Buy: DgenServer.call() }
}) {}

const shop = Shop.behaviour({
  init: Effect.succeed(0),
  handlers: { Buy: (_, n) => DgenServer.reply(undefined, n + 1) }
})

const slowStore = memoryWithCommitHook((_, commit) => Effect.delay(commit, 700))

const buy = (id: number) =>
  Effect.flatMap(Shop.client({ tuid: [id] }), (client) => client.call("Buy")).pipe(
    Effect.timeout("2 seconds"),
    Effect.match({ onSuccess: () => "answered", onFailure: ({ _tag }) => _tag })
  )

/** Starts `size` calls every 100 ms, and returns their outcomes. */
const offer = Effect.fnUntraced(function*(size: number, seconds: number) {
  const calls = []
  for (let id = 0; id < 10 * seconds * size; id++) {
    if (id % size === 0) yield* Effect.sleep(100)
    calls.push(yield* Effect.forkChild(buy(id)))
  }
  return yield* Fiber.joinAll(calls)
})

itVirtual(
  "an overloaded process answers or rejects callers who would leave before the call's timeout",
  () =>
    Effect.map(offer(40, 8), (outcomes) => {
      assert.sameMembers([...new Set(outcomes.slice(-800))], ["answered", "Overloaded"])
    }).pipe(
      Effect.provide(Layer.provideMerge(Shop.layerHost(shop), Layer.provide(Tenant.layer(["shop"]), slowStore))),
      Effect.provideService(Logger.CurrentLoggers, new Set())
    )
)
