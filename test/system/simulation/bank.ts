/**
 * Workload for `callTx`. Processes move money between a few accounts, in transactions and from handlers, while hosts
 * handle queued calls and locks of the same accounts. Every transfer also counts itself in the store.
 */
import { Effect, Exit, Layer, Random, Schema } from "effect"
import { DgenServer, Tenant, Transaction } from "effect-dgen"
import type { World } from "../../../src/testing/Simulation.ts"
import { retryOnBackendError } from "./retry.ts"

const ACCOUNTS = [0, 1, 2, 3]
const INITIAL_BALANCE = 100
const TOTAL = ACCOUNTS.length * INITIAL_BALANCE

const Transfer = Schema.Struct({ id: Schema.String, to: Schema.Int, amount: Schema.Int })

export class Account extends DgenServer.Service<Account>()("Account", {
  hosted: true,
  state: Schema.Struct({ balance: Schema.Int, touches: Schema.Int }),
  messages: {
    Add: DgenServer.call({
      payload: Schema.Int,
      success: Schema.Int,
      error: Schema.Literal("overdrawn"),
      transactional: true
    }),
    /** Pays first and checks the balance afterwards, so that an error has a call to undo. */
    Pay: DgenServer.call({ payload: Transfer, error: Schema.Literal("overdrawn"), transactional: true }),
    Touch: DgenServer.call(),
    Hold: DgenServer.cast({ locks: true })
  }
}) {}

export const at = (index: number) => ({ tuid: [index] })

export const account: DgenServer.Behaviour<Account> = Account.behaviour({
  init: Effect.succeed({ balance: INITIAL_BALANCE, touches: 0 }),
  handlers: {
    Add: (amount, state) =>
      state.balance + amount < 0
        ? Effect.fail("overdrawn" as const)
        : DgenServer.reply(
          state.balance + amount,
          amount === 0 ? state : { ...state, balance: state.balance + amount }
        ),
    Pay: Effect.fnUntraced(function*({ amount, id, to }, state) {
      yield* Effect.all([account.callTx("Add", amount, at(to)), Transaction.add([id], 1)], { concurrency: 2 })
      if (amount > state.balance) return yield* Effect.fail("overdrawn" as const)
      return DgenServer.reply(undefined, { ...state, balance: state.balance - amount })
    }),
    Touch: (_, state) => DgenServer.reply(undefined, { ...state, touches: state.touches + 1 }),
    Hold: (_, state) => DgenServer.lock(state)
  }
})

export const tenant = Tenant.layer(["bank"])

export const hostLayer = Account.layerHost(account, { lockTimeout: "5 seconds" }).pipe(
  Layer.provide(
    Account.layerLocked({ Hold: (_, state) => Effect.delay(Effect.succeed(DgenServer.noReply(state)), 500) })
  )
)

export interface Observations {
  /** `applied` is `undefined` if the result of the transfer is unknown. */
  readonly transfers: Array<typeof Transfer.Type & { readonly from: number; applied?: boolean }>
  readonly problems: Array<string>
}

export const makeObservations = (): Observations => ({ transfers: [], problems: [] })

export const readBalances = Tenant.transact(
  Effect.forEach(ACCOUNTS, (index) => account.callTx("Add", 0, at(index)), { concurrency: "unbounded" })
)

const transfer = Effect.fnUntraced(function*(observed: Observations) {
  const [from, to] = yield* Random.shuffle(ACCOUNTS)
  const payload = { id: `${observed.transfers.length}`, to: to!, amount: yield* Random.nextIntBetween(1, 120) }
  const record: Observations["transfers"][number] = { ...payload, from: from! }
  observed.transfers.push(record)
  const client = yield* Account.client(at(from!))
  const { amount, id } = payload
  const both = [account.callTx("Add", amount, at(to!)), account.callTx("Add", -amount, at(from!))]
  const [send] = yield* Random.shuffle<Effect.Effect<boolean, unknown, Tenant.Tenant>>([
    Effect.as(Tenant.transact(Effect.all([...both, Transaction.add([id], 1)], { concurrency: 3 })), true),
    Tenant.transact(Effect.tap(Effect.isSuccess(account.callTx("Pay", payload, at(from!))), Transaction.add(["n"], 1))),
    Effect.as(client.call("Pay", payload, { timeout: "20 seconds" }), true)
  ])
  yield* Effect.match(send!, {
    onSuccess: (applied) => record.applied = applied,
    onFailure: (error) => error === "overdrawn" || error instanceof DgenServer.Locked ? record.applied = false : false
  })
  if ((yield* Random.next) < 0.1) yield* Effect.ignore(client.cast("Hold"))
})

/** Sends bursts of transfers, which can share commits, and checks the sum of a snapshot after each. */
export const send = (observed: Observations, count: number) => {
  const step = Effect.gen(function*() {
    yield* Effect.sleep((yield* Random.next) * 500)
    yield* Effect.replicateEffect(transfer(observed), yield* Random.nextIntBetween(1, 5), { concurrency: "unbounded" })
    const exit = yield* Effect.exit(readBalances)
    if (Exit.hasDies(exit) || Exit.isSuccess(exit) && exit.value.reduce((a, b) => a + b) !== TOTAL) {
      observed.problems.push(`a snapshot of the balances is ${exit}`)
    }
  })
  return Effect.replicateEffect(step, count, { concurrency: 3 }).pipe(
    Effect.provide(tenant),
    Effect.retry(retryOnBackendError)
  )
}

export const host = (observed: Observations) =>
  Effect.gen(function*() {
    yield* Layer.build(Layer.fresh(hostLayer))
    yield* Effect.replicateEffect(transfer(observed), 6, { concurrency: "unbounded" })
    return yield* Effect.never
  }).pipe(Effect.scoped, Effect.provide(tenant), Effect.retry(retryOnBackendError))

/** Waits for the queues to drain, and returns the violated invariants. */
export const settle = (world: World, observed: Observations) =>
  Effect.gen(function*() {
    yield* world.stopFaults
    yield* Effect.sleep("3 minutes")
    const problems = [...observed.problems]
    const expected = ACCOUNTS.map(() => INITIAL_BALANCE)
    for (const { amount, applied, from, id, to } of observed.transfers) {
      const count = (yield* Tenant.transact(Transaction.get([id])))?.[0] ?? 0
      if (count > 1 || applied === (count === 0)) {
        problems.push(`transfer ${id} (${applied}) was applied ${count} times`)
      }
      expected[from]! -= count * amount
      expected[to]! += count * amount
    }
    const balances = yield* readBalances
    if (`${balances}` !== `${expected}`) problems.push(`the balances are ${balances}, but should be ${expected}`)
    if (!observed.transfers.some(({ applied }) => applied)) problems.push("no transfer succeeded")
    for (const index of ACCOUNTS) {
      if ((yield* (yield* Account.client(at(index))).queueLength) > 0) problems.push(`account ${index} is stuck`)
    }
    return problems
  }).pipe(Effect.provide(tenant))
