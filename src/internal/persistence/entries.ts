/**
 * Entries that expire, for caches and the rate limiter. A stored entry is its expiry time as a 64-bit float, followed by
 * its contents. Keys are stored only as digests.
 *
 * Owner: the layers of one tenant layer share one cleaner, which deletes expired entries. Every process may run one.
 *
 * 1. A reader compares the expiry time with its own clock. It never depends on the cleaner.
 * 2. An entry that expires has a row in the expiry index. A commit that clears this row also replaces or deletes the entry.
 * 3. The index can have outdated rows, because writers read the old entry without a conflict and a table is cleared
 *    without reading it. The cleaner therefore reads each entry, with a conflict, before it deletes the entry.
 */
import * as Clock from "effect/Clock"
import * as Effect from "effect/Effect"
import * as Result from "effect/Result"
import type * as Scope from "effect/Scope"
import * as Tuple from "../../Tuple.ts"
import * as Bytes from "../encoding/bytes.ts"
import * as Ranges from "../encoding/tuple/ranges.ts"
import { backgroundLoop, cappedBackoff } from "../runtime/backgroundLoop.ts"
import { sleepUntil } from "../runtime/clock.ts"
import { allReads } from "../runtime/eager.ts"
import { sleepBeforePoll } from "../runtime/polling.ts"
import { addIdleCheck } from "../tenant/idleChecks.ts"
import { withTenantScope } from "../tenant/lifetime.ts"
import type { TenantRuntime } from "../tenant/service.ts"
import { acquireShared } from "../tenant/sharedResources.ts"
import type { Attempt } from "../transaction/attempt.ts"
import * as Chunks from "../transaction/chunks.ts"
import { transact } from "../transaction/retryLoop.ts"
import { withAttempt } from "../transaction/service.ts"
import { packKey, persistencePrefix } from "./layout.ts"

/** Maximum number of entries in one transaction. It reads up to one chunk of each. */
export const MAX_BATCH_ENTRIES = 200

const CLEANER_INTERVAL_MILLIS = 60_000

const TIME_BYTES = 8

export type EntryId = readonly [table: Tuple.Element, digest: Tuple.Element]

export interface Entry {
  /** Milliseconds since the epoch, or `Infinity`. */
  readonly expiresAt: number
  readonly contents: Uint8Array
}

/** The first chunk of an entry. `contents` is incomplete unless `isComplete` is set. */
export interface EntryStart extends Entry {
  readonly isComplete: boolean
}

export const decodeEntry = (bytes: Uint8Array): Entry | undefined =>
  bytes.length < TIME_BYTES
    ? undefined
    : { expiresAt: Bytes.viewAt(bytes, 0).getFloat64(0), contents: bytes.subarray(TIME_BYTES) }

/** Returns the key of an entry's row in the expiry index, or `undefined` if the entry never expires. */
export const expiryKey = (tx: Attempt, id: EntryId, { expiresAt }: Entry): Uint8Array | undefined => {
  const millis = Math.ceil(expiresAt) + 0
  return Number.isSafeInteger(millis) ? packKey(tx.prefix, "expiry", millis, ...id) : undefined
}

/** Reads an entry, even if it has expired. A damaged entry counts as missing. */
export const readEntry = (tx: Attempt, id: EntryId): Effect.Effect<Entry | undefined> =>
  Effect.map(Chunks.read(tx, packKey(tx.prefix, "entry", ...id)), (value) => decodeEntry(Chunks.bytesIfIntact(value)))

/** Reads the first chunk of an entry, which bounds the size of a transaction that reads many entries. */
export const readEntryStart = (tx: Attempt, id: EntryId, snapshot: boolean): Effect.Effect<EntryStart | undefined> => {
  const key = packKey(tx.prefix, "entry", ...id)
  return Effect.mapEager(tx.getRange(key, Ranges.endOf(key), { limit: 1, snapshot }), ([row]) => {
    const entry = row && decodeEntry(row.value)
    return entry && { ...entry, isComplete: Chunks.join([row!]).problem === undefined }
  })
}

/** Replaces an entry, or deletes it if `after` is `undefined` (invariant 2). */
export const writeEntry = (tx: Attempt, id: EntryId, before: Entry | undefined, after: Entry | undefined): void => {
  const key = packKey(tx.prefix, "entry", ...id)
  const [oldExpiry, newExpiry] = [before, after].map((entry) => entry && expiryKey(tx, id, entry))
  Chunks.clear(tx, key)
  if (oldExpiry !== undefined) tx.clear(oldExpiry)
  if (after !== undefined) Chunks.write(tx, key, Bytes.concat(Bytes.encodeFloat64(after.expiresAt), after.contents))
  if (newExpiry !== undefined) tx.set(newExpiry, new Uint8Array(0))
}

/** Deletes all entries of a table. Their rows in the expiry index remain until they are due (invariant 3). */
export const clearTable = (tx: Attempt, table: Tuple.Element): void => {
  const { begin, end } = Ranges.subtree(packKey(tx.prefix, "entry", table))
  tx.clearRange(begin, end)
}

/** Deletes one batch of expired entries. Returns the time at which the next batch is due. */
const deleteExpired = Effect.fnUntraced(function*(tx: Attempt) {
  const { begin, end } = Ranges.descendants(packKey(tx.prefix, "expiry"))
  const offset = persistencePrefix(tx.prefix).length
  const rows = (yield* tx.getRange(begin, end, { limit: MAX_BATCH_ENTRIES + 1, snapshot: true })).map(({ key }) => {
    const [, millis, table, digest] = Result.getOrElse(Tuple.unpackResult(key, offset), (): Tuple.Tuple => [])
    // A malformed row is due immediately, so that it does not hide the rows after it.
    return typeof millis === "number" && table !== undefined && digest !== undefined
      ? { key, dueAt: millis, id: [table, digest] as const }
      : { key, dueAt: -Infinity, id: undefined }
  })
  const due = rows.slice(0, MAX_BATCH_ENTRIES).filter(({ dueAt }) => dueAt <= tx.timeMillis)
  const entries = yield* allReads(due.map(({ id }) => id ? readEntryStart(tx, id, false) : Effect.undefined))
  due.forEach(({ id, key }, index) => {
    const entry = entries[index]
    tx.clear(key)
    if (id !== undefined && !(entry && entry.expiresAt > tx.timeMillis)) writeEntry(tx, id, entry, undefined)
  })
  return rows[due.length]?.dueAt ?? Infinity
})

/** Reports the entries that the cleaner should already have deleted, to a test that waits until everything is idle. */
const describeOverdue = (tx: Attempt): Effect.Effect<ReadonlyArray<string>> => {
  const end = packKey(tx.prefix, "expiry", Math.floor(tx.timeMillis - CLEANER_INTERVAL_MILLIS))
  return Effect.map(
    tx.getRange(packKey(tx.prefix, "expiry"), end, { limit: 1, snapshot: true }),
    (rows) => rows.map(() => "DgenPersistence: expired entries are being deleted")
  )
}

/** Runs the cleaner until the scope closes. */
export const startCleaner = (tenant: TenantRuntime): Effect.Effect<void, never, Scope.Scope> => {
  const step = Effect.gen(function*() {
    const startMillis = yield* Clock.currentTimeMillis
    const dueAt = yield* transact(tenant, withAttempt(deleteExpired))
    if (dueAt <= startMillis) return
    const poll = sleepBeforePoll(CLEANER_INTERVAL_MILLIS)
    // Polls pause under a `TestClock`, so a known expiry has its own timer.
    yield* dueAt === Infinity
      ? poll
      : Effect.raceFirst(poll, sleepUntil(Math.max(dueAt, startMillis + CLEANER_INTERVAL_MILLIS)))
  })
  const retry = cappedBackoff("1 second", CLEANER_INTERVAL_MILLIS)
  const loop = backgroundLoop({ component: "persistence", name: "the deletion of expired entries", retry }, step)
  const start = Effect.andThen(
    Effect.forkScoped(loop),
    addIdleCheck(tenant, transact(tenant, withAttempt(describeOverdue)))
  )
  return acquireShared(tenant, "expired entries", withTenantScope(tenant, start))
}
