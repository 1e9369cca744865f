/**
 * Collects what the indexes and the idempotency keys record in a server's header, the small row that every batch reads
 * first. The batch can then write that row once, together with the state.
 */
import type { HeaderChange } from "../instance/record.ts"
import type { Batch } from "../pipeline/model.ts"

/** Returns the fields that the batch's steps have changed, if any. */
export const headerChangeOfSteps = (batch: Batch): HeaderChange | undefined => {
  const change = hasChangedIndexes(batch) ? { indexes: batch.indexWriter!.indexes } : undefined
  return hasFirstIdempotencyKey(batch) ? { hasIdempotencyRecords: true, ...change } : change
}

export const hasChangedIndexes = ({ indexWriter, loaded }: Batch): boolean =>
  indexWriter !== undefined && indexWriter.indexes !== loaded.header.indexes

/**
 * The header's flag tells the consumer of a started server to delete expired idempotency records. A hosted server needs
 * no flag, because its host is woken when one expires.
 */
const hasFirstIdempotencyKey = ({ applied, loaded, server }: Batch): boolean =>
  !server.definition.hosted && !loaded.header.hasIdempotencyRecords &&
  applied.some(({ delivery, handled }) => handled !== undefined && delivery.input.key !== undefined)
