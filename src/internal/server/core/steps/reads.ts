/** What the history and the indexes read. A batch fetches it together with the server's header, to save a round trip. */
import { Catalogs } from "../../features/indexes/storage.ts"
import type { ServerKeys } from "../../storage/layout.ts"

export { prefetchHistory } from "../../features/history/storage.ts"

/** Returns the key of the catalog of indexes. A process reads it when it creates a server, even if it knows no index. */
export const catalogKey = (keys: ServerKeys): Uint8Array => Catalogs.prefixOf(keys.ref.indexes)
