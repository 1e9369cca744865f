/** Accounts, tellers and branches are hosted servers, and the history is the accounts' events. Every process hosts and calls. */
import { Effect, Layer, Schema } from "effect"
import { DgenServer } from "effect-dgen"
import { randomInt } from "node:crypto"
import { startApplication } from "../support/library.ts"
import { closedLoop, type Participant } from "../support/load.ts"
import { sum } from "../support/statistics.ts"

interface Settings {
  readonly url: string
  readonly branches: number
  readonly callers: number
}

const TELLERS_PER_BRANCH = 10
const ACCOUNTS_PER_BRANCH = 100_000

const Payment = Schema.Struct({ teller: Schema.Int, branch: Schema.Int, amount: Schema.Int })

class Total extends DgenServer.Service<Total>()("Total", {
  hosted: true,
  state: Schema.Int,
  messages: { Add: DgenServer.call({ payload: { amount: Schema.Int }, transactional: true }) }
}) {}

export class Account extends DgenServer.Service<Account>()("Account", {
  hosted: true,
  state: Schema.Int,
  events: Payment,
  messages: { Pay: DgenServer.call({ payload: Payment.fields, success: Schema.Int }) }
}) {}

const total = Total.behaviour({
  init: Effect.succeed(0),
  handlers: { Add: ({ amount }, balance) => DgenServer.reply(undefined, balance + amount) }
})

const account = Account.behaviour({
  init: Effect.succeed(0),
  handlers: {
    Pay: Effect.fnUntraced(function*({ amount, branch, teller }, balance) {
      yield* Effect.all([
        total.callTx("Add", { amount }, { tuid: ["teller", teller] }),
        total.callTx("Add", { amount }, { tuid: ["branch", branch] })
      ], { concurrency: 2 })
      yield* Account.emitSelfTx({ amount, branch, teller })
      return DgenServer.reply(balance + amount, balance + amount)
    })
  }
})

/** Draws the three independently, as pgbench does. The amount is 1, so that the balances count the payments. */
const pay = Effect.fnUntraced(function*(branches: number) {
  const client = yield* Account.client({ tuid: [randomInt(ACCOUNTS_PER_BRANCH * branches)] })
  yield* client.call("Pay", {
    teller: randomInt(TELLERS_PER_BRANCH * branches),
    branch: randomInt(branches),
    amount: 1
  })
})

const sumBalances = Effect.fnUntraced(function*(kind: string, count: number) {
  const clients = yield* Effect.forEach(Array(count).keys(), (id) => Total.client({ tuid: [kind, id] }))
  const balances = yield* Effect.forEach(clients, (client) => client.state)
  return sum(balances.map((balance) => balance ?? 0))
})

export const hosts = Layer.merge(Account.layerHost(account), Total.layerHost(total))

export const start = async ({ branches, callers, url }: Settings): Promise<Participant> => {
  const runtime = await startApplication(url, hosts)
  return {
    run: closedLoop(callers, () => runtime.runPromise(pay(branches))),
    countStored: () =>
      runtime.runPromise(Effect.all({
        tellers: sumBalances("teller", TELLERS_PER_BRANCH * branches),
        branches: sumBalances("branch", branches)
      }))
  }
}
