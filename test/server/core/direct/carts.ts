/** A cart whose calls use everything that a speculating batch assumes: an idempotency key, a timer and an event. */
import { Effect, Layer, Schema } from "effect"
import { DgenServer } from "effect-dgen"
import type { Attempt } from "../../../../src/internal/store/transaction/attempt/attempt.ts"
import { CurrentAttempt } from "../../../../src/internal/store/transaction/attempt/service.ts"

export class Cart extends DgenServer.Service<Cart>()("Cart", {
  hosted: true,
  state: Schema.Struct({ items: Schema.Array(Schema.String), reminded: Schema.Array(Schema.String) }),
  events: Schema.String,
  messages: {
    /** Adds the last of its items, and replies with the cart's size. */
    Add: DgenServer.call({ payload: Schema.mutable(Schema.Array(Schema.String)), success: Schema.Int }),
    Remind: DgenServer.cast({ payload: Schema.String })
  },
  actions: { Notify: Schema.String }
}) {}

/** The number of a cart's latest items that have a reminder. So few timers stay in the agenda's row. */
export const REMINDERS = 3

/** Only the host runs an action, so few items have one. Otherwise guests would stop trying their calls. */
export const hasAction = (item: string): boolean => item.endsWith("0")

export interface Hooks {
  /** All reminders are due at this time, so that only the order in which they were set decides their order. */
  readonly dueMillis: number
  readonly onRun?: (item: string, attempt: Attempt) => void
  readonly onAction?: (item: string) => void
}

export const makeBehaviour = ({ dueMillis, onRun }: Hooks) =>
  Cart.behaviour({
    init: Effect.succeed({ items: [], reminded: [] }),
    handlers: {
      Add: Effect.fnUntraced(function*(payload, state) {
        // This changes the payload, which a later run must not notice.
        const item = payload.pop() ?? "nothing"
        onRun?.(item, yield* CurrentAttempt)
        const items = [...state.items, item]
        yield* Cart.castLaterSelfTx("Remind", item, { at: new Date(dueMillis), id: `${items.length % REMINDERS}` })
        yield* Cart.emitSelfTx(item)
        return DgenServer.reply(items.length, { ...state, items }, hasAction(item) ? [Cart.action("Notify", item)] : [])
      }),
      Remind: (item, state) => DgenServer.noReply({ ...state, reminded: [...state.reminded, item] })
    }
  })

export const layerHost = (hooks: Hooks) =>
  Layer.provide(
    Cart.layerHost(makeBehaviour(hooks)),
    Cart.layerActions({ Notify: (item) => Effect.sync(() => hooks.onAction?.(item)) })
  )

/** Adds an item, whose name is also the idempotency key. */
export const add = (cart: number, item: string) =>
  Effect.flatMap(
    Cart.client({ tuid: [cart] }),
    (client) => client.call("Add", [item], { idempotencyKey: item, timeout: "1 minute" })
  )

export const stateOf = (cart: number) =>
  Effect.map(
    Effect.flatMap(Cart.client({ tuid: [cart] }), ({ state }) => state),
    (state) => state ?? { items: [], reminded: [] }
  )
