/**
 * Names the keys that the message history, the indexes, the event logs and the durable actions will need while a batch
 * of messages is handled. The core fetches them together with the server's header. If each feature read its keys only
 * when it ran, each would add a round trip to the batch.
 */
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import { needsWarmUp } from "../../../store/transaction/reads/warmUp.ts"
import type { Definition } from "../../definition/model/model.ts"
import { getEventLogKeys } from "../../features/events/layout.ts"
import { Catalogs } from "../../features/indexes/storage.ts"
import { readsOfEagerStart } from "../../features/outbox/eagerStart.ts"
import { NextSequences } from "../../features/outbox/layout.ts"
import type { ServerKeys } from "../../storage/layout/layout.ts"
import { ReadHint } from "../../storage/state/readHint.ts"

export { prefetchHistory } from "../../features/history/storage.ts"

/**
 * Returns the key of the catalog, the stored list of a definition's indexes. A process reads it when it creates a
 * server, even if its own code declares no index, because another version of the application may have registered one.
 */
export const catalogKey = (keys: ServerKeys): Uint8Array => Catalogs.prefixOf(keys.ref.indexes)

/**
 * Returns the key that every event of the server overwrites. Its value is not needed. Reading it loads its page into
 * PostgreSQL's memory, so that the commit does not wait for the disk while it holds the tenant's lock (`warmUp.ts`).
 */
export const eventLogReads = (tx: Attempt, { events, name }: Definition, keys: ServerKeys): ReadonlyArray<Uint8Array> =>
  events !== undefined && needsWarmUp(tx) ? [getEventLogKeys(tx.prefix, name, keys.tuid).head] : []

/** Remembers whether a definition's recent batches have requested durable actions. */
export const outboxHint = new ReadHint()

/** Returns the keys that a batch reads in order to store durable actions, if it will probably request one. */
export const outboxReads = (tx: Attempt, definition: Definition, keys: ServerKeys): ReadonlyArray<Uint8Array> =>
  definition.hasDurableActions && outboxHint.isLikely(tx, definition)
    ? [NextSequences.in(tx.prefix, [definition.name]).pack([keys.tuid]), ...readsOfEagerStart(tx, definition)]
    : []
