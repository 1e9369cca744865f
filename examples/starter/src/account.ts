import { Effect, Schema } from "effect"
import { DgenServer } from "effect-dgen"
import { Receipts } from "./receipts.ts"

export class InsufficientFunds extends Schema.TaggedError<InsufficientFunds>()(
  "InsufficientFunds",
  { balance: Schema.Int },
  { httpApiStatus: 402 }
) {}

const Amount = Schema.Int.check(Schema.isBetween({ minimum: 1, maximum: 1_000_000 }))

/**
 * A durable actor per account. It is created by its first message, and handles one
 * message at a time.
 */
export class Account extends DgenServer.Service<Account>()("Account", {
  hosted: true,
  tuid: Schema.Tuple([Schema.String]),
  state: Schema.Struct({ balance: Schema.Int }),
  messages: {
    Deposit: DgenServer.call({ payload: { amount: Amount }, success: Schema.Int }),
    Withdraw: DgenServer.call({
      payload: { amount: Amount },
      success: Schema.Int,
      error: InsufficientFunds
    })
  },
  maxQueueLength: 1_000,
  // Keeps the latest messages for the dashboard. That adds writes, so leave it out for frequent updates.
  history: 20
}) {}

/**
 * Handlers are pure. The new state, the reply and any job commit in one transaction.
 * The new state replaces the stored one, so each handler copies `...state`. Otherwise
 * it would erase an optional field that you add later.
 */
const behaviour = Account.behaviour({
  init: Effect.succeed({ balance: 0 }),
  handlers: {
    Deposit: ({ amount }, state) => {
      const balance = state.balance + amount
      return DgenServer.reply(balance, { ...state, balance })
    },
    Withdraw: Effect.fnUntraced(function*({ amount }, state, { id, tuid }) {
      if (amount > state.balance) {
        return yield* new InsufficientFunds({ balance: state.balance })
      }
      yield* Receipts.add([tuid, id], { account: tuid[0], amount })
      const balance = state.balance - amount
      return DgenServer.reply(balance, { ...state, balance })
    })
  }
})

/**
 * A call that crashes its handler five times is set aside as a dead letter, so that it
 * does not block its account.
 */
export const AccountHost = Account.layerHost(behaviour)
