import { Array, Effect } from "effect"
import { Tenant, type Transaction } from "effect-dgen"

/**
 * Runs an operation for each item, in transactions of 100 items. Each operation can take a round trip, so on a busy
 * machine one transaction for all items would exceed a real store's limit of 5 seconds.
 */
export const inBatches = <A, E>(
  items: Iterable<A>,
  operation: (item: A) => Effect.Effect<unknown, E, Transaction.Transaction>
) =>
  Effect.forEach(Array.chunksOf(items, 100), (batch) => Tenant.transact(Effect.forEach(batch, operation)), {
    discard: true
  })
