/** Tests that the timeout of one call does not cause those of others. */
import { assert } from "@effect/vitest"
import { Effect, Fiber, Layer, Schema } from "effect"
import { DgenServer, Tenant, Transaction } from "effect-dgen"
import { commitWith, setting } from "../../../support/commits.ts"
import { memoryWithCommitHook } from "../../../support/driver.ts"
import { itVirtual } from "../../../support/itVirtual.ts"
import { burst } from "../../../system/simulation/traffic.ts"

class Shop extends DgenServer.Service<Shop>()("Shop", { state: Schema.Int, messages: { Buy: DgenServer.call() } }) {}

const shop = Shop.behaviour({
  init: Effect.succeed(0),
  handlers: {
    Buy: (_, n) => Effect.as(Transaction.set(["slow"], Uint8Array.of(n)), DgenServer.reply(undefined, n + 1))
  }
})

const backend = Layer.suspend(() => {
  const isSlow = commitWith(setting("slow"))
  return memoryWithCommitHook((request, commit) => isSlow(request) ? Effect.delay(commit, "1 second") : commit)
})

itVirtual("a caller who times out does not abort the batch that handles its call", () =>
  Effect.gen(function*() {
    yield* Shop.start(shop, { tuid: [0], consume: false })
    const { call, state } = yield* Shop.client({ tuid: [0] })
    const calls = yield* Effect.forkChild(burst(4, (n) => call("Buy", undefined, { timeout: 500 + 1_000 * n })))
    yield* Effect.delay(Shop.start(shop, { tuid: [0], consumeK: 4 }), 100)
    assert.deepStrictEqual(yield* Fiber.join(calls), { CallTimeout: 1, answered: 3 })
    assert.strictEqual(yield* state, 4)
  }).pipe(Effect.scoped, Effect.provide(Layer.provide(Tenant.layer(["shop"]), backend))))
