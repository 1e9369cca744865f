/**
 * Transfers money between two servers. The sender's handler casts a deposit to the recipient. The cast and the sender's
 * new balance are committed atomically, so money is never lost or duplicated.
 */
import { Console, Effect, Schema } from "effect"
import { DgenServer, Tenant } from "effect-dgen"
import { temporaryTenant } from "./temporaryStore.ts"

class InsufficientFunds extends Schema.TaggedError<InsufficientFunds>()("InsufficientFunds", { missing: Schema.Int }) {}

class Account extends DgenServer.Service<Account>()("Account", {
  state: Schema.Struct({ balance: Schema.Int }),
  messages: {
    Deposit: DgenServer.cast({ payload: { amount: Schema.Int } }),
    Send: DgenServer.call({ payload: { to: Schema.String, amount: Schema.Int }, error: InsufficientFunds }),
    Balance: DgenServer.call({ success: Schema.Int })
  }
}) {}

const behaviour = Account.behaviour({
  init: Effect.succeed({ balance: 0 }),
  handlers: {
    Deposit: ({ amount }, state) => DgenServer.noReply({ balance: state.balance + amount }),
    Send: Effect.fnUntraced(function*({ amount, to }, state) {
      if (amount > state.balance) return yield* new InsufficientFunds({ missing: amount - state.balance })
      yield* Account.castTx("Deposit", { amount }, { tuid: ["account", to] })
      return DgenServer.reply(undefined, { balance: state.balance - amount })
    }),
    Balance: (_, state) => DgenServer.reply(state.balance, state)
  }
})

const program = Effect.gen(function*() {
  const ada = yield* Account.start(behaviour, { tuid: ["account", "ada"] })
  const bob = yield* Account.start(behaviour, { tuid: ["account", "bob"] })
  const balances = Effect.gen(function*() {
    return `ada ${yield* ada.call("Balance")}, bob ${yield* bob.call("Balance")}`
  })
  yield* ada.cast("Deposit", { amount: 100 })
  yield* Console.log(`before: ${yield* balances}`)
  yield* ada.call("Send", { to: "bob", amount: 30 })
  yield* Console.log(`ada sends 30: ${yield* balances}`)
  const error = yield* Effect.flip(ada.call("Send", { to: "bob", amount: 1_000 }))
  yield* Console.log(`ada sends 1000: ${error._tag}, ${yield* balances}`)

  // The application can also cast to several servers in one transaction.
  yield* Tenant.transact(Effect.gen(function*() {
    yield* Account.castTx("Deposit", { amount: 1 }, { tuid: ["account", "ada"] })
    yield* Account.castTx("Deposit", { amount: 1 }, { tuid: ["account", "bob"] })
  }))
  yield* Console.log(`both receive 1: ${yield* balances}`)
})

await Effect.runPromise(program.pipe(Effect.scoped, Effect.provide(temporaryTenant("transfer"))))
