/**
 * Entries that expire, for caches and the rate limiter. Keys are stored only as digests.
 *
 * Owner: the layers of one tenant layer share one cleaner, which deletes expired entries. Every process may run one.
 *
 * 1. A reader compares the expiry time with its own clock. It never depends on the cleaner.
 * 2. An entry that expires has a row in the expiry index. A commit that clears this row also replaces or deletes the entry.
 * 3. The index can have outdated rows, because writers read the old entry without a conflict and a store is cleared
 *    without reading it. The cleaner therefore reads each entry, with a conflict, before it deletes the entry.
 */
import * as Effect from "effect/Effect"
import type * as Scope from "effect/Scope"
import type * as Tuple from "../../../Tuple.ts"
import { allReads } from "../../base/runtime/eager.ts"
import { addIdleCheck } from "../../store/tenant/idleChecks.ts"
import { withTenantScope } from "../../store/tenant/lifetime.ts"
import type { TenantRuntime } from "../../store/tenant/service.ts"
import { acquireShared } from "../../store/tenant/sharedResources.ts"
import { startSweeper } from "../../store/tenant/sweeper.ts"
import type { Attempt } from "../../store/transaction/attempt.ts"
import * as Chunks from "../../store/transaction/chunks.ts"
import { runTransaction } from "../../store/transaction/retryLoop.ts"
import { Entries, type Entry, Expiries } from "./layout.ts"

/** Maximum number of entries in one transaction. It reads up to one chunk of each. */
export const MAX_BATCH_ENTRIES = 200

const CLEANER_INTERVAL_MILLIS = 60_000

export type EntryId = readonly [store: Tuple.Element, digest: Tuple.Element]

/** The first chunk of an entry. `contents` is incomplete unless `isComplete` is set. */
export interface EntryStart extends Entry {
  readonly isComplete: boolean
}

/** Returns the key of an entry's row in the expiry index, or `undefined` if the entry never expires. */
export const expiryKey = (id: EntryId, { expiresAt }: Entry) => {
  const millis = Math.ceil(expiresAt) + 0
  return Number.isSafeInteger(millis) ? [millis, ...id] as const : undefined
}

/** Reads an entry, even if it has expired. A damaged entry counts as missing. */
export const readEntry = (tx: Attempt, id: EntryId): Effect.Effect<Entry | undefined> =>
  Entries.in(tx.prefix, []).get(tx, id)

/** Reads the first chunk of an entry, which bounds the size of a transaction that reads many entries. */
export const readEntryStart = (tx: Attempt, id: EntryId, snapshot: boolean): Effect.Effect<EntryStart | undefined> => {
  const { begin, end } = Entries.in(tx.prefix, []).bounds({ within: id })
  return Effect.mapEager(tx.getRange(begin, end, { limit: 1, snapshot }), ([row]) => {
    const entry = row && Entries.value.decode(row.value)
    return entry && { ...entry, isComplete: Chunks.join([row!]).problem === undefined }
  })
}

/** Replaces an entry, or deletes it if `after` is `undefined` (invariant 2). */
export const writeEntry = (tx: Attempt, id: EntryId, before: Entry | undefined, after: Entry | undefined): void => {
  const [entries, expiries] = [Entries.in(tx.prefix, []), Expiries.in(tx.prefix, [])]
  const [oldExpiry, newExpiry] = [before, after].map((entry) => entry && expiryKey(id, entry))
  entries.clear(tx, id)
  if (oldExpiry !== undefined) expiries.clear(tx, oldExpiry)
  if (after !== undefined) entries.set(tx, id, after)
  if (newExpiry !== undefined) expiries.set(tx, newExpiry, null)
}

/** Deletes one batch of expired entries. Returns the time at which the next batch is due. */
const deleteExpired = Effect.fnUntraced(function*(tx: Attempt, limit: number) {
  const expiries = Expiries.in(tx.prefix, [])
  const rows = yield* expiries.range(tx, { limit: limit + 1, snapshot: true })
  // A malformed row is due immediately, so that it does not hide the rows after it.
  const dueAt = ({ key }: typeof rows[number]) => key?.[0] ?? -Infinity
  const due = rows.slice(0, limit).filter((row) => dueAt(row) <= tx.timeMillis)
  const ids = due.map(({ key }): EntryId | undefined => key && [key[1], key[2]])
  const entries = yield* allReads(ids.map((id) => id ? readEntryStart(tx, id, false) : Effect.undefined))
  ids.forEach((id, index) => {
    const entry = entries[index]
    expiries.remove(tx, due[index]!)
    if (id !== undefined && !(entry && entry.expiresAt > tx.timeMillis)) writeEntry(tx, id, entry, undefined)
  })
  return rows.length > due.length ? dueAt(rows[due.length]!) : Infinity
})

/** Reports the entries that the cleaner should already have deleted, to a test that waits until everything is idle. */
const describeOverdue = (tx: Attempt): Effect.Effect<ReadonlyArray<string>> => {
  const before = [Math.floor(tx.timeMillis - CLEANER_INTERVAL_MILLIS)] as const
  return Effect.map(
    Expiries.in(tx.prefix, []).range(tx, { before, limit: 1, snapshot: true }),
    (rows) => rows.map(() => "DgenPersistence: expired entries are being deleted")
  )
}

/** Runs the cleaner until the scope closes. */
export const startCleaner = (tenant: TenantRuntime): Effect.Effect<void, never, Scope.Scope> => {
  const sweeper = startSweeper(tenant, {
    component: "persistence",
    name: "the deletion of expired entries",
    batchSize: MAX_BATCH_ENTRIES,
    pollMillis: CLEANER_INTERVAL_MILLIS,
    minPauseMillis: CLEANER_INTERVAL_MILLIS,
    pass: (batch) => batch(deleteExpired)
  })
  const start = Effect.andThen(
    sweeper,
    addIdleCheck(tenant, runTransaction(tenant, describeOverdue))
  )
  return acquireShared(tenant, "expired entries", withTenantScope(tenant, start))
}
