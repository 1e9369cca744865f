/** Fixture: accounts whose handlers can run any transaction effect of a test. */
import { Effect, Layer, Schema } from "effect"
import { DgenServer, type Transaction } from "effect-dgen"
import { fastRestart } from "../../support.ts"

export class Overdrawn extends Schema.TaggedError<Overdrawn>()("Overdrawn", { balance: Schema.Int }) {}

const Balance = Schema.Struct({ balance: Schema.Int })

export const accountOptions = {
  hosted: true,
  state: Balance,
  messages: {
    /** Adds an amount, which can be negative, and replies with the new balance. */
    Add: DgenServer.call({ payload: Schema.Int, success: Schema.Int, error: Overdrawn, transactional: true }),
    /** Runs the script with the given name, and then adds 1. */
    Run: DgenServer.call({ payload: Schema.String, error: Overdrawn, transactional: true }),
    RunLater: DgenServer.cast({ payload: Schema.String }),
    /** Runs the script "locked" under the lock, and the script "update" in its `update`. */
    Hold: DgenServer.call({ locks: true }),
    Mail: DgenServer.call({ transactional: true }),
    Bonus: DgenServer.cast({ payload: Schema.Int })
  },
  actions: { Send: DgenServer.durable() }
} as const

export class Account extends DgenServer.Service<Account>()("Account", accountOptions) {}

export const at = (name: string | number) => ({ tuid: [name] })

type Script = Effect.Effect<unknown, Overdrawn | DgenServer.TransactionError, Transaction.Transaction>

/** Creates a behaviour whose accounts start with 100. `init` runs the script "init". */
export const makeBank = (locked: Effect.Effect<void> = Effect.void) => {
  const scripts: Record<string, Script> = {}
  const run = (name: string) => Effect.suspend(() => scripts[name] ?? Effect.void)
  const runOrDie = (name: string) => Effect.catchTag(run(name), "Overdrawn", Effect.die)
  const messageIds: Array<string> = []
  const actionIds: Array<string> = []
  const account = Account.behaviour({
    init: Effect.as(runOrDie("init"), { balance: 100 }),
    handlers: {
      Add: (amount, state, { id }) => {
        messageIds.push(id)
        const balance = state.balance + amount
        return balance < 0
          ? Effect.fail(new Overdrawn(state))
          : DgenServer.reply(balance, amount === 0 ? state : { balance })
      },
      Run: (name, { balance }) => Effect.as(run(name), DgenServer.reply(undefined, { balance: balance + 1 })),
      RunLater: (name, { balance }) => Effect.as(runOrDie(name), DgenServer.noReply({ balance: balance + 1 })),
      Hold: (_, state) => DgenServer.lock(state),
      Mail: (_, state) => DgenServer.reply(undefined, state, [Account.action("Send"), Account.action("Send")]),
      Bonus: (amount, { balance }) => DgenServer.noReply({ balance: balance + amount })
    }
  })
  const handlers = Layer.merge(
    Account.layerActions({ Send: (_, { id }) => Effect.sync(() => void actionIds.push(id)) }),
    Account.layerLocked({
      Hold: () =>
        Effect.as(
          locked,
          DgenServer.update((state: typeof Balance.Type) =>
            Effect.as(runOrDie("update"), DgenServer.reply(undefined, state))
          )
        )
    })
  )
  const options = { ...fastRestart, shutdownGrace: 0, deadLetterThreshold: 1, lockTimeout: "1 minute" } as const
  return {
    account,
    scripts,
    messageIds,
    actionIds,
    add: (name: string | number, amount: number) => account.callTx("Add", amount, at(name)),
    host: (overrides: DgenServer.HostOptions = {}) =>
      Layer.build(Layer.fresh(Layer.provide(Account.layerHost(account, { ...options, ...overrides }), handlers)))
  }
}

/** Reads the stored balances. An account that does not exist has none. */
export const balances = (...names: ReadonlyArray<string | number>) =>
  Effect.forEach(
    names,
    (name) => Effect.flatMap(Account.client(at(name)), ({ state }) => Effect.map(state, (stored) => stored?.balance))
  )
