/** A measured process of `bench/unpublished/transfers/main.ts`. An account counts its withdrawals, so that the usual check applies. */
import { Effect, Exit, Layer, ManagedRuntime, Schema } from "effect"
import { DgenServer, Tenant } from "effect-dgen"
import { backendOf } from "../../support/library.ts"
import { type Load, makeRecorder, type Participant, type Role, sum } from "../../support/load.ts"

export interface BankLoad extends Load {
  /** Number of each process's callers that send plain calls. The others transfer. */
  readonly plainCallers: number
}

/** Maximum number of accounts whose sum is checked during a measurement. */
const MAX_AUDITED_ACCOUNTS = 10

class Account extends DgenServer.Service<Account>()("Account", {
  hosted: true,
  state: Schema.Struct({ balance: Schema.Int, count: Schema.Int }),
  messages: {
    Withdraw: DgenServer.call({ payload: Schema.Int, success: Schema.Int, transactional: true }),
    Deposit: DgenServer.call({ payload: Schema.Int, transactional: true }),
    Read: DgenServer.call({ success: Schema.Tuple([Schema.Int, Schema.Int]), transactional: true })
  }
}) {}

const account = Account.behaviour({
  init: Effect.succeed({ balance: 0, count: 0 }),
  handlers: {
    Withdraw: (amount, { balance, count }) =>
      DgenServer.reply(count + 1, { balance: balance - amount, count: count + 1 }),
    Deposit: (amount, state) => DgenServer.reply(undefined, { ...state, balance: state.balance + amount }),
    Read: (_, state) => DgenServer.reply([state.balance, state.count], state)
  }
})

const addresses = ({ id, servers }: Load) => Array.from({ length: servers }, (_, server) => ({ tuid: [id, server] }))

const readAll = (load: Load) =>
  Tenant.transact(Effect.forEach(addresses(load), (to) => account.callTx("Read", to), { concurrency: "unbounded" }))

const send = Effect.fnUntraced(function*(load: BankLoad) {
  const accounts = addresses(load)
  const clients = yield* Effect.forEach(accounts, (address) => Account.client(address))
  const recorder = makeRecorder(load)
  const transfer = (from: number) => {
    const to = (from + 1 + Math.floor(Math.random() * (load.servers - 1))) % load.servers
    return Tenant.transact(
      Effect.tap(account.callTx("Withdraw", 1, accounts[from]!), account.callTx("Deposit", 1, accounts[to]!))
    )
  }
  const caller = Effect.fnUntraced(function*(index: number) {
    while (recorder.isRunning()) {
      const [from, sentAt] = [recorder.pickServer(), performance.now()]
      const exit = yield* Effect.exit<number, unknown, Tenant.Tenant>(
        index < load.plainCallers ? clients[from]!.call("Withdraw", 0, { timeout: "30 seconds" }) : transfer(from)
      )
      if (Exit.isSuccess(exit)) recorder.succeed(from, sentAt, exit.value)
      else recorder.fail(exit.cause)
    }
  })
  const audit = Effect.gen(function*() {
    while (recorder.isRunning() && load.servers <= MAX_AUDITED_ACCOUNTS) {
      const total = sum((yield* readAll(load)).map(([balance]) => balance))
      if (total !== 0) recorder.fail(`a snapshot has the sum ${total}`)
      yield* Effect.sleep("100 millis")
    }
  })
  const callers = Array.from({ length: load.callers }, (_, index) => caller(index))
  yield* Effect.all([audit, ...callers], { concurrency: "unbounded", discard: true })
  return recorder.result()
})

export const start = async ({ store, tenant }: Role): Promise<Participant> => {
  const base = Tenant.layer([tenant]).pipe(Layer.provide(backendOf(store)))
  const runtime = ManagedRuntime.make(Layer.provideMerge(Account.layerHost(account), base))
  await runtime.context()
  return {
    send: (load) => runtime.runPromise(send(load as BankLoad)),
    read: async (load) => {
      const states = await runtime.runPromise(readAll(load))
      if (sum(states.map(([balance]) => balance)) !== 0) throw new Error("The sum of the balances has changed")
      return states.map(([, count]) => count)
    }
  }
}
