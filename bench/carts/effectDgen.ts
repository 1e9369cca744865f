/** Each cart is a hosted server. Every process hosts and calls. */
import { Effect, Schema } from "effect"
import { DgenServer } from "effect-dgen"
import { randomInt, randomUUID } from "node:crypto"
import { startApplication } from "../support/library.ts"
import { closedLoop } from "../support/load.ts"
import { sum } from "../support/statistics.ts"
import { addItem, type CartState, EMPTY_CART, type Settings } from "./cart.ts"

interface Variant {
  readonly initial: CartState
  /** The timeout of a call, in milliseconds. */
  readonly timeout?: number
  /** What the caller does after each answered call. */
  readonly afterCall?: Effect.Effect<void> | undefined
  readonly retentions?: { readonly idempotencyRetention: number; readonly eventRetention: number }
}

export const defineCarts = ({ afterCall, initial, retentions, timeout }: Variant) => {
  class Cart extends DgenServer.Service<Cart>()("Cart", {
    hosted: true,
    state: Schema.Struct({
      added: Schema.Int,
      items: Schema.Array(Schema.Struct({ id: Schema.String, cents: Schema.Int }))
    }),
    events: Schema.String,
    messages: { Add: DgenServer.call({ payload: { id: Schema.String } }), Abandon: DgenServer.cast() },
    ...retentions
  }) {}

  const behaviour = Cart.behaviour({
    init: Effect.succeed(initial),
    handlers: {
      Add: Effect.fnUntraced(function*({ id }, state) {
        yield* Cart.castLaterSelfTx("Abandon", { delay: "1 hour", id: "abandon" })
        yield* Cart.emitSelfTx(id)
        return DgenServer.reply(undefined, addItem(state, id))
      }),
      Abandon: (_, state) => DgenServer.noReply({ ...state, items: [] })
    }
  })

  const addTo = Effect.fnUntraced(function*(cart: number, id: string) {
    const client = yield* Cart.client({ tuid: [cart] })
    yield* client.call("Add", { id }, { idempotencyKey: id, timeout })
    if (afterCall !== undefined) yield* afterCall
  })

  const countAdded = Effect.fnUntraced(function*(cart: number) {
    const client = yield* Cart.client({ tuid: [cart] })
    return (yield* client.state)?.added ?? 0
  })

  const start = async ({ callers, carts, url }: Settings) => {
    const runtime = await startApplication(url, Cart.layerHost(behaviour))
    const add = (cart = randomInt(carts)) => runtime.runPromise(addTo(cart, randomUUID()))
    return {
      add,
      run: closedLoop(callers, add),
      countStored: async () => ({
        carts: sum(await runtime.runPromise(Effect.forEach(Array(carts).keys(), countAdded, { concurrency: 64 })))
      })
    }
  }

  return { Cart, behaviour, addTo, countAdded, start }
}

export const { addTo, behaviour, Cart, countAdded, start } = defineCarts({ initial: EMPTY_CART })
