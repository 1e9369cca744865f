/** A counter server. Its state is one number, and an action announces the new total after each `Increment`. */
import { Effect, Schema } from "effect"
import { DgenServer } from "effect-dgen"

/** Maximum count that `Increment` can reach. */
export const MAX_COUNT = 1_000_000

export class Overflow extends Schema.TaggedError<Overflow>()("Overflow", { max: Schema.Int }) {}

// The definition declares the schemas of the state, the messages and the actions.
export class Counter extends DgenServer.Service<Counter>()("Counter", {
  state: Schema.Struct({ count: Schema.Int }),
  messages: {
    Increment: DgenServer.call({ payload: { by: Schema.Int }, success: Schema.Int, error: Overflow }),
    Value: DgenServer.call({ success: Schema.Int }),
    Add: DgenServer.cast({ payload: { by: Schema.Int } }),
    Tick: DgenServer.info()
  },
  actions: { Announce: { total: Schema.Int } }
}) {}

// Handlers are pure. Each message is handled in one transaction.
export const behaviour = Counter.behaviour({
  init: Effect.succeed({ count: 0 }),
  handlers: {
    Increment: Effect.fnUntraced(function*({ by }, state) {
      const count = state.count + by
      if (count > MAX_COUNT) return yield* new Overflow({ max: MAX_COUNT })
      return DgenServer.reply(count, { count }, [Counter.action("Announce", { total: count })])
    }),
    Value: (_, state) => DgenServer.reply(state.count, state),
    Add: ({ by }, state) => DgenServer.noReply({ count: state.count + by }),
    Tick: (_, state) => DgenServer.noReply({ count: state.count + 1 })
  }
})
