/** Tests the methods that a definition's type does not offer, as a JavaScript program would call them. */
import { assert, it } from "@effect/vitest"
import { Effect, Layer, Schema } from "effect"
import { DgenServer, MemoryBackend, Tenant } from "effect-dgen"

class Cart extends DgenServer.Service<Cart>()("Cart", { hosted: true, state: Schema.Int, messages: {} }) {}

const behaviour = Cart.behaviour({ init: Effect.succeed(0), handlers: {} })
const untyped: any = Cart

const cases: ReadonlyArray<[method: string, use: () => Layer.Layer<never, unknown, Tenant.Tenant>, advice: RegExp]> = [
  ["start", () => Layer.effectDiscard(untyped.start(behaviour, { tuid: ["ada"] })), /Cart.*use layerHost/],
  ["layer", () => untyped.layer(behaviour), /Cart.*use layerHost/],
  ["layerDurable", () => untyped.layerDurable(), /Cart.*DgenServer\.durable/]
]

for (const [method, use, advice] of cases) {
  it.effect(`${method} of a hosted definition without actions says what to do, and creates no server`, () =>
    Effect.gen(function*() {
      const error = yield* Effect.flip(Layer.build(use()))
      assert.instanceOf(error, DgenServer.InvalidOption)
      assert.match(error.message, advice)
      assert.deepStrictEqual((yield* Tenant.transact(Cart.list())).items, [])
    }).pipe(Effect.provide(Layer.provide(Tenant.layer(["test"]), MemoryBackend.layer))))
}
