/**
 * Erases what killed servers have left in their definition's expiry index. A kill deletes a server's idempotency records
 * with one range. Their entries lie elsewhere and stay until they are due, and each names the tuid and the key.
 *
 * The index is ordered by shard and time. The tuids under a prefix can be in any shard, and nothing lists those of
 * earlier kills, so the whole index is read.
 */
import * as Effect from "effect/Effect"
import type { BackendError } from "../../../../BackendError.ts"
import * as Tuple from "../../../../Tuple.ts"
import * as Bytes from "../../../base/encoding/bytes.ts"
import * as Ranges from "../../../base/encoding/tuple/ranges.ts"
import { BatchSize } from "../../../base/runtime/batchSize.ts"
import { allReads } from "../../../base/runtime/eager.ts"
import type { TenantRuntime } from "../../../store/tenant/service.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import { exceedsStoreLimits } from "../../../store/transaction/failures.ts"
import { runTransaction } from "../../../store/transaction/retries/retryLoop.ts"
import { Expiries, EXPIRY_ALARM, type ExpiryRow } from "../alarmIndex.ts"
import { ServerKeys } from "../layout.ts"
import { readIndexed } from "./records.ts"

/** Number of entries that one transaction reads. */
const ENTRIES_PER_PAGE = 5_000

/** Maximum number of entries that one transaction deletes. */
const ENTRIES_PER_BATCH = 1_000

/** Reads a page of the index. Returns its entries under the prefix, and the key at which the next page begins. */
const readPage = Effect.fnUntraced(function*(tx: Attempt, name: string, prefix: Tuple.Tuple, from?: Uint8Array) {
  const index = Expiries.in(tx.prefix, [name])
  const { begin, end } = index.bounds({ begin: from })
  const limit = tx.pageSize(ENTRIES_PER_PAGE)
  const stored = yield* tx.getRange(begin, end, { limit, snapshot: true })
  // Decoding every key would take longer than reading it. The last byte terminates the nested tuple.
  const tuidStart = Bytes.toLatin1(Tuple.pack([prefix]).subarray(0, -1))
  const candidates = index.decode(stored.filter(({ key }) => Bytes.toLatin1(key).includes(tuidStart)))
  const packedPrefix = Tuple.pack(prefix)
  return {
    entries: candidates.filter(({ key }) => key !== undefined && Ranges.inSubtree(Tuple.pack(key[2]), packedPrefix)),
    next: stored.length < limit ? undefined : Bytes.keyAfter(stored.at(-1)!.key)
  }
})

/** A message can have created the server again. Its new records keep their entries, or they would never expire. */
const clearIfStale = (tx: Attempt, name: string, { key: entry, rawKey }: ExpiryRow): Effect.Effect<void> => {
  const [, expiryMillis, tuid, key] = entry!
  // A kill deletes the expiry alarm itself.
  if (key === EXPIRY_ALARM) return Effect.void
  const keys = new ServerKeys(tx.prefix, tuid, { name, hosted: false })
  return Effect.mapEager(readIndexed(tx, keys, key, expiryMillis), (record) => {
    if (record === undefined) tx.clear(rawKey)
  })
}

/** Deletes the entries that have no record, for all tuids under a prefix. */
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
