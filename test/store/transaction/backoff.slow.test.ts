/** Transactions that conflict on a key of the application all commit within their time for retries. */
import { assert } from "@effect/vitest"
import { Effect } from "effect"
import { MemoryBackend, Tenant, Transaction } from "effect-dgen"
import { inTenant, interceptedTenant, makeTests } from "../../server/support.ts"

const test = makeTests(MemoryBackend.layer, "backoff")

/** If one committed per delay of 200 ms, they would need more than 30 seconds. */
const TRANSACTIONS = 200

const increment = Effect.gen(function*() {
  const count = ((yield* Transaction.get(["count"]))?.[0] ?? 0) + 1
  yield* Transaction.set(["count"], Uint8Array.of(count))
  return count
})

test(
  "a burst of transactions that change one key does not retry in lockstep",
  Effect.gen(function*() {
    const tenant = yield* interceptedTenant({ before: () => Effect.sleep(1) })
    const counts = yield* Effect.replicateEffect(inTenant(tenant)(Tenant.transact(increment)), TRANSACTIONS, {
      concurrency: "unbounded"
    })
    assert.strictEqual(new Set(counts).size, TRANSACTIONS)
  })
)
