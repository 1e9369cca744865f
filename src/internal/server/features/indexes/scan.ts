/**
 * The resumable visit of all servers of a definition, for the backfill or the drop of an index.
 *
 * One transaction cannot visit them all, so the scan goes page by page and stores its position, from which any process
 * can continue after a crash.
 *
 * 1. The stored position passes a server only after its visit has committed, or it has been marked for a later visit.
 * 2. The position moves only if it is unchanged since its page was read, and the store has lost no commits since
 *    (`epoch`), which could include the visits. Several processes can therefore scan at the same time.
 */
import * as Effect from "effect/Effect"
import type { BackendError } from "../../../../BackendError.ts"
import * as Tuple from "../../../../Tuple.ts"
import { allReads } from "../../../base/runtime/eager.ts"
import { ServerList } from "../../../queue/readyIndex.ts"
import type * as Table from "../../../store/table/table.ts"
import type { TenantRuntime } from "../../../store/tenant/service.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import { runTransaction } from "../../../store/transaction/retries/retryLoop.ts"
import { type ServerKeys } from "../../storage/layout/layout.ts"
import { isHostedTuid } from "../../storage/layout/tuid.ts"
import * as Storage from "./storage.ts"

/** Number of servers per read, and between two writes of the position. */
const PAGE_SIZE = 256

/** Rows that are keyed by a tuid. */
export type ServerRows = Table.Rows<readonly [Tuple.Tuple], unknown>

/** Reads a page of tuids. `next` is the tuid after which the next page begins, if there is one. */
export const readTuids = (tx: Attempt, servers: ServerRows, after: Tuple.Tuple | undefined) =>
  Effect.map(servers.range(tx, { after: after && [after], limit: PAGE_SIZE, snapshot: true }), (rows) => {
    const tuids = rows.flatMap(({ key }) => key ?? []).filter((tuid) => isHostedTuid(tuid))
    return { tuids, next: rows.length < PAGE_SIZE ? undefined : tuids.at(-1) }
  })

export interface Scan {
  /** Returns whether the stored position belongs to this scan. */
  readonly isWanted: (catalog: Storage.Catalog) => boolean
  /** Visits servers, and returns those that must be marked because their transaction failed. */
  readonly visit: (tuids: ReadonlyArray<Tuple.Tuple>) => Effect.Effect<ReadonlyArray<ServerKeys>, BackendError>
  /** Runs in the transaction that deletes the position. */
  readonly onEnd?: (tx: Attempt, catalog: Storage.Catalog) => void
}

/** Continues a scan from its stored position until that position is gone. */
export const scanServers = Effect.fnUntraced(function*(
  tenant: TenantRuntime,
  name: string,
  id: string,
  { isWanted, onEnd, visit }: Scan
): Effect.fn.Return<void, BackendError> {
  const layout = Storage.IndexSpace.at(tenant.prefix, [name, id])
  const servers = ServerList.in(tenant.prefix, [name])
  const readPage = Effect.fnUntraced(function*(tx: Attempt) {
    const [catalog, position] = yield* allReads([
      Storage.readCatalog(tx, name, "snapshot"),
      Storage.readBackfill(tx, layout, "snapshot")
    ])
    if (position === undefined || !isWanted(catalog)) return undefined
    const page = yield* readTuids(tx, servers, position.last)
    return { ...page, attemptId: position.attemptId, epoch: tx.epoch }
  })
  while (true) {
    const page = yield* runTransaction(tenant, readPage)
    if (page === undefined) return
    const failed = yield* visit(page.tuids)
    const advance = Effect.fnUntraced(function*(tx: Attempt) {
      const [catalog, position, listed] = yield* allReads([
        Storage.readCatalog(tx, name),
        Storage.readBackfill(tx, layout),
        allReads(failed.map((keys) => servers.has(tx, [keys.tuid])))
      ])
      if (position === undefined || !Tuple.equalsBytes(position.attemptId, page.attemptId) || tx.epoch !== page.epoch) {
        return
      }
      for (const keys of failed.filter((_, i) => listed[i])) {
        new Storage.ServerEntries(tx, keys, id).mark()
      }
      if (page.next !== undefined) return Storage.writeBackfill(tx, layout, page.next)
      Storage.Backfills.of(layout).clear(tx, [])
      onEnd?.(tx, catalog)
    })
    yield* runTransaction(tenant, advance)
  }
})
