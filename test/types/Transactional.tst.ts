/** Type tests for transactional calls and `callTx`. */
import { Effect, Schema } from "effect"
import { DgenServer, type Transaction } from "effect-dgen"
import { describe, expect, it } from "tstyche"

class Overdrawn extends Schema.TaggedError<Overdrawn>()("Overdrawn", {}) {}

const messages = {
  Withdraw: DgenServer.call({ payload: { amount: Schema.Int }, error: Overdrawn, transactional: true }),
  Balance: DgenServer.call({ success: Schema.Int, transactional: true }),
  Plain: DgenServer.call(),
  Note: DgenServer.cast()
}

class Account extends DgenServer.Service<Account>()("Account", {
  hosted: true,
  state: Schema.Struct({ balance: Schema.Int }),
  messages,
  actions: { Mail: DgenServer.durable(), Beep: {} }
}) {}

const init = Effect.succeed({ balance: 0 })
const address = { tuid: ["ada"] }
type State = DgenServer.State<typeof Account>

const handlers = {
  Withdraw: (_: unknown, state: State) => DgenServer.reply(undefined, state),
  Balance: (_: unknown, state: State) => DgenServer.reply(state.balance, state),
  Plain: (_: unknown, state: State) => DgenServer.noReply(state, [Account.action("Mail"), Account.action("Beep", {})]),
  Note: (_: unknown, state: State) => DgenServer.noReply(state, [Account.action("Mail")])
}

const account = Account.behaviour({ init, handlers })

describe("callTx", () => {
  it("callTx has the call's reply and error, and requires only a transaction", () => {
    expect(account.callTx("Withdraw", { amount: 1 }, address)).type.toBe<
      Effect.Effect<void, Overdrawn | DgenServer.CallTxError, Transaction.Transaction>
    >()
    expect(account.callTx("Balance", undefined, address)).type.toBe<
      Effect.Effect<number, DgenServer.CallTxError, Transaction.Transaction>
    >()
    expect(account.callTx).type.toBeCallableWith("Balance", address)
  })

  it("callTx needs a transactional call, its payload and a tuid", () => {
    // @ts-expect-error callTx cannot send Plain: define it as a call with transactional: true
    account.callTx("Plain", undefined, address)
    // @ts-expect-error callTx cannot send Note
    account.callTx("Note", undefined, address)
    expect(account.callTx).type.not.toBeCallableWith("Missing", undefined, address)
    expect(account.callTx).type.not.toBeCallableWith("Withdraw", { amount: "1" }, address)
    expect(account.callTx).type.not.toBeCallableWith("Withdraw", { amount: 1 })
  })

  it("a definition that is not hosted has no callTx", () => {
    class Started extends DgenServer.Service<Started>()("Started", {
      state: Schema.Int,
      messages: { Balance: messages.Balance }
    }) {}
    const started = Started.behaviour({
      init: Effect.succeed(0),
      handlers: { Balance: (_, state) => DgenServer.reply(state, state) }
    })
    // @ts-expect-error callTx needs a definition with hosted: true
    started.callTx("Balance", undefined, address)
  })

  it("a transactional call can also be sent with call", () => {
    void Effect.gen(function*() {
      const client = yield* Account.client(address)
      expect(client.call("Balance")).type.toBe<Effect.Effect<number, DgenServer.CallError>>()
    })
  })

  it("an annotated behaviour can call itself, and lets the errors of callTx through", () => {
    const recursive: DgenServer.Behaviour<Account> = Account.behaviour({
      init,
      handlers: {
        ...handlers,
        Withdraw: Effect.fnUntraced(function*({ amount }, state) {
          yield* recursive.callTx("Withdraw", { amount }, address)
          return DgenServer.reply(undefined, state, [Account.action("Mail")])
        }),
        Note: (_, state) =>
          Effect.map(recursive.callTx("Balance", address), (balance) => DgenServer.noReply({ ...state, balance }))
      }
    })
    Account.layerHost(recursive)
  })
})

describe("transactional calls", () => {
  it("a transactional call cannot lock", () => {
    // @ts-expect-error a transactional call cannot lock: remove locks: true
    DgenServer.call({ transactional: true, locks: true })
    expect(DgenServer.call).type.toBeCallableWith({ transactional: false, locks: true })
    expect(DgenServer.cast).type.not.toBeCallableWith({ transactional: true })
  })

  it("the handler of a transactional call can only reply", () => {
    // @ts-expect-error the handler of a transactional call must return reply
    Account.behaviour({ init, handlers: { ...handlers, Balance: (_, state) => DgenServer.noReply(state) } })
    // @ts-expect-error the handler of a transactional call must return reply
    Account.behaviour({ init, handlers: { ...handlers, Balance: (_, state) => DgenServer.stop("done", state) } })
    // @ts-expect-error the handler of a transactional call must return reply
    Account.behaviour({ init, handlers: { ...handlers, Balance: (_, state) => DgenServer.lock(state) } })
    // @ts-expect-error the handler of a transactional call cannot terminate the server
    Account.behaviour({ init, handlers: { ...handlers, Balance: () => DgenServer.reply(1, DgenServer.terminate) } })
  })

  it("the handler of a transactional call can request only durable actions", () => {
    const [mail, beep] = [Account.action("Mail"), Account.action("Beep", {})]
    Account.behaviour({ init, handlers: { ...handlers, Balance: (_, state) => DgenServer.reply(1, state, [mail]) } })
    // @ts-expect-error the handler of a transactional call can request only durable actions
    Account.behaviour({ init, handlers: { ...handlers, Balance: (_, s) => DgenServer.reply(1, s, [beep]) } })
    // @ts-expect-error the handler of a transactional call can request only durable actions
    Account.behaviour({ init, handlers: { ...handlers, Balance: (_, s) => DgenServer.reply(1, s, [mail, beep]) } })
  })
})
