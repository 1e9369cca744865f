import { Effect, Layer, type Scope } from "effect"
import type { Tenant } from "effect-dgen"
import { DgenTest } from "effect-dgen/testing"
import assert from "node:assert/strict"
import { test } from "node:test"
import { Account, AccountHost } from "../src/account.ts"
import { Receipts } from "../src/receipts.ts"

/** Runs a test with a host and an empty in-memory store. */
const run = <E>(effect: Effect.Effect<void, E, Tenant.Tenant | Scope.Scope>) =>
  Effect.scoped(effect).pipe(
    Effect.provide(Layer.provideMerge(AccountHost, DgenTest.layer())),
    // Node's test runner prints a tagged error's fields, but not its message.
    Effect.tapCause(Effect.logError),
    Effect.runPromise
  )

test("a withdrawal lowers the balance and sends one receipt, even if it is retried", () =>
  run(Effect.gen(function*() {
    const sent: Array<number> = []
    yield* Layer.build(
      Receipts.layerWorker(({ data }) => Effect.sync(() => void sent.push(data.amount)))
    )
    const account = yield* Account.client({ tuid: ["ada"] })
    yield* account.call("Deposit", { amount: 100 })

    const withdraw = account.call(
      "Withdraw",
      { amount: 30 },
      { idempotencyKey: "rent" }
    )
    assert.equal(yield* withdraw, 70)
    assert.equal(yield* withdraw, 70)

    yield* DgenTest.awaitIdle()
    assert.deepEqual(sent, [30])
  })))

test("a withdrawal above the balance fails and changes nothing", () =>
  run(Effect.gen(function*() {
    const account = yield* Account.client({ tuid: ["ada"] })
    yield* account.call("Deposit", { amount: 10 })

    const error = yield* Effect.flip(account.call("Withdraw", { amount: 11 }))
    assert.equal(error._tag, "InsufficientFunds")
    assert.deepEqual(yield* account.state, { balance: 10 })
  })))
