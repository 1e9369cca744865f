/** What the indexes and the idempotency keys record in a server's header, which a batch writes once, with the state. */
import type { HeaderChange } from "../instance/record.ts"
import type { Batch } from "../pipeline/model.ts"

/** Returns the fields that the batch's steps have changed, if any. */
export const headerChangeOfSteps = (batch: Batch): HeaderChange | undefined => {
  const change = hasChangedIndexes(batch) ? { indexes: batch.indexWriter!.indexes } : undefined
  return hasFirstIdempotencyKey(batch) ? { hasIdempotencyRecords: true, ...change } : change
}

export const hasChangedIndexes = ({ indexWriter, loaded }: Batch): boolean =>
  indexWriter !== undefined && indexWriter.indexes !== loaded.header.indexes

/** The header's flag tells the consumer of a started server to delete expired records. A hosted server has its alarm for that. */
const hasFirstIdempotencyKey = ({ applied, loaded, server }: Batch): boolean =>
  !server.definition.hosted && !loaded.header.hasIdempotencyRecords &&
  applied.some(({ delivery, handled }) => handled !== undefined && delivery.input.key !== undefined)
