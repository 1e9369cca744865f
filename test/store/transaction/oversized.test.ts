/** Tests when a transaction that runs out of time is retried. */
import { assert, it } from "@effect/vitest"
import { Effect, Layer } from "effect"
import { MemoryBackend, Tenant, Transaction } from "effect-dgen"
import { withVirtualTime } from "../../support/virtualTime.ts"

/** Runs a transaction with `writes` writes, whose first `slowAttempts` attempts outlast the time limit. */
const run = (writes: number, slowAttempts: number) =>
  Effect.gen(function*() {
    let attempts = 0
    const body = Effect.gen(function*() {
      yield* Transaction.get(["first"])
      for (let i = 0; i < writes; i++) yield* Transaction.set([i], new Uint8Array())
      if (++attempts <= slowAttempts) yield* Effect.sleep("6 seconds")
    })
    const outcome = yield* Effect.match(Tenant.transact(body), {
      onFailure: ({ message }) => message,
      onSuccess: () => "committed"
    })
    return { attempts, outcome }
  }).pipe(Effect.provide(Layer.provide(Tenant.layer(["app"]), MemoryBackend.layer)), withVirtualTime)

it.live("a large transaction that runs out of time fails after one attempt, and says how to import", () =>
  Effect.map(run(12_000, Infinity), ({ attempts, outcome }) => {
    assert.strictEqual(attempts, 1)
    assert.match(outcome, /TransactionTooOld: .* 5000 ms.* To import data, run one transaction for each batch/)
  }))

it.live("a batch of an import survives a stall, and a small transaction survives several", () =>
  Effect.gen(function*() {
    assert.deepStrictEqual(yield* run(5_000, 1), { attempts: 2, outcome: "committed" })
    assert.deepStrictEqual(yield* run(10, 4), { attempts: 5, outcome: "committed" })
  }))
