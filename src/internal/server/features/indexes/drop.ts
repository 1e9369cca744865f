/**
 * Drops one version of an index. Any number of operators can run it at the same time.
 *
 * A drop takes many transactions, because each server's header row names the indexes that cover it. If a name stayed
 * behind and the index were registered again, the backfill would skip that server, and queries would miss it.
 *
 * 1. The first transaction flags the index in the catalog, the definition's stored list of indexes. After it, no header
 *    gains the index.
 * 2. Each server then loses the index from its header, and its entries. A later registration of the same
 *    version can therefore trust every header. The position is stored where a backfill stores its own.
 * 3. The last transaction deletes the index's remaining rows and the registration. Until then, a server that has not
 *    been visited can still write rows of the index.
 */
import * as Effect from "effect/Effect"
import type * as Tuple from "../../../../Tuple.ts"
import { singleKeyRange } from "../../../base/encoding/singleKey.ts"
import { allReads } from "../../../base/runtime/eager.ts"
import type { TenantRuntime } from "../../../store/tenant/service.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import { runTransaction } from "../../../store/transaction/retries/retryLoop.ts"
import { ServerKeys } from "../../storage/layout/layout.ts"
import * as Header from "../../storage/rows/header.ts"
import { writeHeader } from "../../storage/state/stateWrite.ts"
import { scanServers } from "./scan.ts"
import * as Storage from "./storage.ts"

const isDropping = (catalog: Storage.Catalog, id: string): boolean =>
  catalog.some((index) => index.id === id && index.isDropping)

const begin = (tx: Attempt, name: string, id: string): Effect.Effect<void> =>
  Effect.map(Storage.readCatalog(tx, name), (catalog) => {
    if (!Storage.isActive(catalog, id)) return
    Storage.writeCatalog(tx, name, catalog.map((index) => index.id === id ? { ...index, isDropping: true } : index))
    Storage.writeBackfill(tx, Storage.IndexSpace.at(tx.prefix, [name, id]), undefined)
  })

const dropFromServer = (tx: Attempt, name: string, id: string, tuid: Tuple.Tuple): Effect.Effect<void> => {
  const keys = new ServerKeys(tx.prefix, tuid, { name, hosted: true })
  const entries = new Storage.ServerEntries(tx, keys, id)
  const reads = allReads([
    Storage.readCatalog(tx, name),
    tx.get(keys.header, "snapshot"),
    entries.read({ snapshot: true })
  ])
  return Effect.map(reads, ([catalog, bytes, stored]) => {
    if (!isDropping(catalog, id)) return
    const header = Header.tryDecode(bytes)
    if (header?.indexes?.includes(id)) {
      tx.addReadConflict(singleKeyRange(keys.header))
      writeHeader(tx, keys, { ...header, indexes: header.indexes.filter((other) => other !== id) })
    }
    for (const key of stored.keys()) entries.remove(key)
  })
}

const finish = (tx: Attempt, name: string, id: string, catalog: Storage.Catalog): void => {
  Storage.IndexSpace.clear(tx, [name, id])
  Storage.writeCatalog(tx, name, catalog.filter((index) => index.id !== id))
}

/** `onProgress` receives the number of servers that this call has visited so far. */
export const dropIndex = Effect.fnUntraced(
  function*(tenant: TenantRuntime, name: string, id: string, onProgress?: (count: number) => void) {
    let count = 0
    const drop = (tuid: Tuple.Tuple) => runTransaction(tenant, (tx) => dropFromServer(tx, name, id, tuid))
    yield* runTransaction(tenant, (tx) => begin(tx, name, id))
    yield* scanServers(tenant, name, id, {
      isWanted: (catalog) => isDropping(catalog, id),
      visit: Effect.fnUntraced(function*(tuids) {
        yield* Effect.forEach(tuids, drop, { concurrency: "unbounded" })
        count += tuids.length
        onProgress?.(count)
        return []
      }),
      onEnd: (tx, catalog) => finish(tx, name, id, catalog)
    })
  }
)
