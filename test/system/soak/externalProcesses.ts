/** Workload for unrelated processes that open the same store and increment counters in a separate tenant. */
import { Effect } from "effect"
import { Tenant, Transaction } from "effect-dgen"

export const EXTERNAL_TENANT = ["external"]

const decodeCount = (bytes: Uint8Array | undefined): number =>
  bytes === undefined ? 0 : new DataView(bytes.buffer, bytes.byteOffset).getInt32(0, true)

const encodeCount = (count: number): Uint8Array => {
  const bytes = new Uint8Array(4)
  new DataView(bytes.buffer).setInt32(0, count, true)
  return bytes
}

/** Increments this process's counter 50 times, and reads all counters after each increment. */
export const count = (name: string, onCount: (count: number) => Effect.Effect<void>) =>
  Effect.gen(function*() {
    for (let i = 1; i <= 50; i++) {
      const now = yield* Tenant.transact(Effect.gen(function*() {
        const next = decodeCount(yield* Transaction.get([name])) + 1
        yield* Transaction.set([name], encodeCount(next))
        return next
      }))
      yield* onCount(now)
      yield* Tenant.transact(Transaction.getRange([], { limit: 100 }))
    }
  }).pipe(Effect.provide(Tenant.layer(EXTERNAL_TENANT)))

/** Compares the reported counts with the stored ones and returns the mismatches. */
export const checkExternalCounts = (observed: ReadonlyMap<string, number>) =>
  Effect.map(
    Effect.forEach(observed, ([name, count]) =>
      Effect.map(Tenant.transact(Transaction.get([name])), (bytes) => {
        const stored = decodeCount(bytes)
        // The last increment may have been committed but not reported.
        return stored === count || stored === count + 1 ? [] : [`${name} counted to ${count}, but ${stored} is stored`]
      })),
    (problems) => problems.flat()
  ).pipe(Effect.provide(Tenant.layer(EXTERNAL_TENANT)))
