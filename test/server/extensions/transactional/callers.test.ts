/** Tests what happens in a transaction after it has begun a `callTx`. */
import { assert } from "@effect/vitest"
import { Effect, Scheduler } from "effect"
import { Tenant, Transaction } from "effect-dgen"
import { backUp, race } from "../../../support/races.ts"
import { Account, at, makeBank } from "./bank.ts"

race("a transaction that ends during a forked callTx fails, and commits no part of that call", function*() {
  const { account, scripts } = makeBank()
  scripts.slow = Effect.andThen(Transaction.add(["half"], 1), Effect.yieldNow)
  const call = Effect.provideService(account.callTx("Run", "slow", at("a")), Scheduler.PreventSchedulerYield, false)
  // A fiber that may yield is held until the call has ended.
  const error = yield* Tenant.transact(Effect.forkDetach(call, { startImmediately: true })).pipe(
    Effect.provideService(Scheduler.PreventSchedulerYield, true),
    Effect.flip
  )
  assert.include(error.message, "the transaction ended during a callTx")
  assert.isUndefined(yield* Tenant.transact(Transaction.get(["half"])))
})

race("a call that a restore repeats keeps its id although an earlier call of its handler has changed", function*() {
  const { add, host, messageIds, scripts } = makeBank()
  yield* Tenant.transact(Account.castTx("RunLater", "pay", at("payer")))
  const { restore } = yield* backUp
  for (const fee of [1, 2]) {
    scripts.pay = Effect.andThen(add("fees", fee), add("payee", 10))
    yield* Effect.andThen(Effect.scoped(Effect.andThen(host(), Effect.sleep(1_000))), restore)
  }
  assert.strictEqual(new Set(messageIds).size, 3, "two different fees and one payment")
})
