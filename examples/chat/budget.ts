/** The token budget of one user. Conversations reserve tokens before the model runs, and settle when it has ended. */
import { Effect, Schema } from "effect"
import { DgenServer } from "effect-dgen"

export class OutOfBudget extends Schema.TaggedError<OutOfBudget>()("OutOfBudget", { available: Schema.Int }) {}

export class Budget extends DgenServer.Service<Budget>()("Budget", {
  hosted: true,
  state: Schema.Struct({ available: Schema.Int, reserved: Schema.Int }),
  messages: {
    Reserve: DgenServer.call({ payload: { tokens: Schema.Int }, error: OutOfBudget, transactional: true }),
    Settle: DgenServer.call({ payload: { tokens: Schema.Int, spent: Schema.Int }, transactional: true })
  }
}) {}

// Budgets need no host, because only `callTx` changes them.
export const budget = Budget.behaviour({
  init: Effect.succeed({ available: 1_000, reserved: 0 }),
  handlers: {
    Reserve: ({ tokens }, { available, reserved }) =>
      tokens > available
        ? Effect.fail(new OutOfBudget({ available }))
        : DgenServer.reply(undefined, { available: available - tokens, reserved: reserved + tokens }),
    Settle: ({ spent, tokens }, { available, reserved }) =>
      DgenServer.reply(undefined, { available: available + tokens - spent, reserved: reserved - tokens })
  }
})
