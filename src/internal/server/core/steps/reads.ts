/** What the history, the indexes and the events read. A batch fetches it with the server's header, to save a round trip. */
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import { needsWarmUp } from "../../../store/transaction/reads/warmUp.ts"
import type { Definition } from "../../definition/model.ts"
import { getEventLogKeys } from "../../features/events/layout.ts"
import { Catalogs } from "../../features/indexes/storage.ts"
import type { ServerKeys } from "../../storage/layout.ts"

export { prefetchHistory } from "../../features/history/storage.ts"

/** Returns the key of the catalog of indexes. A process reads it when it creates a server, even if it knows no index. */
export const catalogKey = (keys: ServerKeys): Uint8Array => Catalogs.prefixOf(keys.ref.indexes)

/** Returns the key that every event overwrites, if reading it spares the commit a read from disk (`warmUp.ts`). */
export const eventLogReads = (tx: Attempt, { events, name }: Definition, keys: ServerKeys): ReadonlyArray<Uint8Array> =>
  events !== undefined && needsWarmUp(tx) ? [getEventLogKeys(tx.prefix, name, keys.tuid).head] : []
