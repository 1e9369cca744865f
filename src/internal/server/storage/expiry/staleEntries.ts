/**
 * Erases the ids (tuids) and idempotency keys of deleted servers for a purge, because they can be personal data.
 *
 * A server stores a _record_ for each idempotency key that it remembers. An _entry_ in the definition's expiry index
 * says when to delete that record, and contains the tuid and the key. Deleting (killing) a server clears its records,
 * but their entries would stay until they are due. Those are the _stale_ entries.
 *
 * The index is ordered by shard and time, not by tuid, and nothing lists the servers that were killed earlier. The
 * whole index is therefore read.
 */
import * as Effect from "effect/Effect"
import type { BackendError } from "../../../../BackendError.ts"
import * as Tuple from "../../../../Tuple.ts"
import * as Bytes from "../../../base/encoding/bytes.ts"
import { keyAfter } from "../../../base/encoding/singleKey.ts"
import * as Ranges from "../../../base/encoding/tuple/ranges.ts"
import { BatchSize } from "../../../base/runtime/batchSize.ts"
import { allReads } from "../../../base/runtime/eager.ts"
import type { TenantRuntime } from "../../../store/tenant/service.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import { exceedsStoreLimits } from "../../../store/transaction/failures/failures.ts"
import { runTransaction } from "../../../store/transaction/retries/retryLoop.ts"
import { readIndexed } from "../idempotency/records.ts"
import { ServerKeys } from "../layout/layout.ts"
import { Expiries, EXPIRY_ALARM, type ExpiryRow } from "../rows/alarmIndex.ts"

/** Number of entries that one transaction reads. */
const ENTRIES_PER_PAGE = 5_000

/** Maximum number of entries that one transaction deletes. */
const ENTRIES_PER_BATCH = 1_000

/** Reads a page of the index. Returns its entries whose tuid begins with `prefix`, and the next page's first key. */
const readPage = Effect.fnUntraced(function*(tx: Attempt, name: string, prefix: Tuple.Tuple, from?: Uint8Array) {
  const index = Expiries.in(tx.prefix, [name])
  const { begin, end } = index.bounds({ begin: from })
  const limit = tx.pageSize(ENTRIES_PER_PAGE)
  const stored = yield* tx.getRange(begin, end, { limit, snapshot: true })
  // Decoding every key is slow, so a search for the prefix's bytes comes first, without the byte that ends a tuple.
  const tuidStart = Bytes.toLatin1(Tuple.pack([prefix]).subarray(0, -1))
  const candidates = index.decode(stored.filter(({ key }) => Bytes.toLatin1(key).includes(tuidStart)))
  const packedPrefix = Tuple.pack(prefix)
  return {
    entries: candidates.filter(({ key }) => key !== undefined && Ranges.inSubtree(Tuple.pack(key[2]), packedPrefix)),
    next: stored.length < limit ? undefined : keyAfter(stored.at(-1)!.key)
  }
})

/** A message can have created the server again. Its new records keep their entries, or they would never expire. */
const clearIfStale = (tx: Attempt, name: string, { key, rawKey }: ExpiryRow): Effect.Effect<void> => {
  const [, expiryMillis, tuid, idempotencyKey] = key!
  // This special entry stands for no record, and a kill deletes it.
  if (idempotencyKey === EXPIRY_ALARM) return Effect.void
  const keys = new ServerKeys(tx.prefix, tuid, { name, hosted: false })
  return Effect.mapEager(readIndexed(tx, keys, idempotencyKey, expiryMillis), (record) => {
    if (record === undefined) tx.clear(rawKey)
  })
}

/** Deletes the entries that have no record, for all tuids that begin with `prefix`. `name` is the definition's. */
export const eraseStaleEntries = Effect.fnUntraced(function*(
  tenant: TenantRuntime,
  name: string,
  prefix: Tuple.Tuple
): Effect.fn.Return<void, BackendError> {
  const size = new BatchSize(ENTRIES_PER_BATCH)
  let from: Uint8Array | undefined
  do {
    const { entries, next } = yield* runTransaction(tenant, (tx) => readPage(tx, name, prefix, from))
    const clearBatch = (tx: Attempt, limit: number) =>
      allReads(entries.slice(0, tx.pageSize(limit)).map((entry) => clearIfStale(tx, name, entry)))
    while (entries.length > 0) {
      const done = yield* size.fit((limit) => runTransaction(tenant, (tx) => clearBatch(tx, limit)), exceedsStoreLimits)
      entries.splice(0, done.length)
    }
    from = next
  } while (from !== undefined)
})
