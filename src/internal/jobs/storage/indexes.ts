/**
 * Writes the rows of jobs, and keeps their indexes consistent with them. Workers and the cleanup find jobs
 * only through these indexes, so a pending job without an entry would never run. An entry is derived from the row alone
 * (`indexKey`), and only `writeJob` creates it:
 *
 * - `Immediate`: the pending jobs that were due at once, sorted by `order`, a version of the store, and not by a clock.
 * - `Scheduled`: the pending jobs that were given a due time, in that order. With `Immediate`, it forms the queue.
 * - `Waiting`: the pending jobs that wait for their parents to end.
 * - `Ended`: the finished and the dead jobs.
 *
 * Both tables of the queue first group their jobs by concurrency key, by lane (such as new or retried) and by priority.
 *
 * 1. A pending job is in exactly one index: the queue of its concurrency key, which claims find through `readyKeys.ts`,
 *    the queue of the jobs without a key, or the jobs that wait for parents (`dependents.ts`). A running job has a
 *    fencing token, is named by a lease record (the row with its heartbeat, which several jobs can share:
 *    `leaseRecords.ts`), and is counted in the running count of its concurrency key. A finished or dead job is in the
 *    `ended` index.
 * 2. Whatever can take a job out of the state `running` uses `writeJobAndResumeKey`. Claims no longer visit a
 *    concurrency key that is at its limit until it is resumed, so its other jobs would otherwise keep waiting.
 * 3. An index entry is an orphan if its job row is missing or implies a different entry. The transaction that finds an
 *    orphan clears it and updates the counters as if a job had left the entry's state. Orphans result only from damaged
 *    rows and their removal.
 * 4. Three keys exist only to wake the processes that watch them. "pending" is notified when a job enters the queue,
 *    "changed" when a job's state or data changes, and "revoked" when a lease is revoked.
 */
import * as Effect from "effect/Effect"
import * as Tuple from "../../../Tuple.ts"
import { sameValue } from "../../backend/shared/values.ts"
import * as Counters from "../../base/encoding/counters.ts"
import * as Ranges from "../../base/encoding/tuple/ranges.ts"
import { allReads } from "../../base/runtime/eager.ts"
import type * as Table from "../../store/table/table.ts"
import type { Attempt } from "../../store/transaction/attempt/attempt.ts"
import { recordChange } from "../../store/watches/keyWatcher.ts"
import {
  DeadActions,
  Ended,
  Immediate,
  type JobKeys,
  KeyedRunningCount,
  levelColumns,
  queueColumns,
  Requesters,
  RunningCounts,
  Scheduled,
  type State,
  Waiting
} from "../definition/layout.ts"
import { elementToMapKey, type JobScope, sameConcurrencyKey } from "../definition/model.ts"
import { CancelledJobs, updateCancelHints } from "./cancelHints.ts"
import { isPlaceholder, stampEntry } from "./commitOrder.ts"
import { deferredWrites } from "./deferredWrites.ts"
import { countScheduled, WaitingJobCount } from "./delayCounts.ts"
import { FailingJobs } from "./failingJobs.ts"
import { hasOwnLease, leaseRecords, ownLease } from "./leaseRecords.ts"
import * as ReadyKeys from "./readyKeys.ts"
import { JobRows, type StoredJobRow, writeRow } from "./row.ts"

/** Counts the start or the end of a run with a concurrency key. */
export const countRun = ({ keys, tx }: JobScope, concurrencyKey: Tuple.Element | undefined, change: 1 | -1): void => {
  if (concurrencyKey === undefined) return
  RunningCounts.of(keys).add(tx, [concurrencyKey], change)
  KeyedRunningCount.of(keys).add(tx, [], change)
}

const isQueued = (row: StoredJobRow): boolean => row.state === "pending" && !isWaiting(row)

/** Updates the counts of the pending jobs that wait for their parents or for their due time. */
const countDelay = (jobScope: JobScope, row: StoredJobRow, change: 1 | -1): void => {
  if (isWaiting(row)) WaitingJobCount.of(jobScope.keys).add(jobScope.tx, [], change)
  else if (row.state === "pending" && row.order === undefined) countScheduled(jobScope, row.scheduledAt, change)
}

const removeFromIndex = (jobScope: JobScope, id: Tuple.Element, row: StoredJobRow, isClaimed: boolean): void => {
  const { keys, tx } = jobScope
  const entry = indexKey(keys, id, row)
  if (entry === undefined) {
    if (hasOwnLease(row.token)) leaseRecords(tx).remove(keys, ownLease(id))
    return countRun(jobScope, row.concurrencyKey, -1)
  }
  deferredWrites(tx).removeEntry(entry)
  tx.clear(entry)
  countDelay(jobScope, row, -1)
  if (isQueued(row) && !isClaimed) ReadyKeys.recordRemoval(jobScope, row)
}

/** A running job gets a lease record instead of an index entry. If it shares one, the claim writes that record. */
const addToIndex = (jobScope: JobScope, id: Tuple.Element, row: StoredJobRow): void => {
  const { keys, tx } = jobScope
  const entry = indexKey(keys, id, row)
  if (entry === undefined) {
    if (hasOwnLease(row.token)) leaseRecords(tx).renew(keys, ownLease(id), [id])
    return countRun(jobScope, row.concurrencyKey, 1)
  }
  tx.set(entry, EMPTY)
  countDelay(jobScope, row, 1)
  if (!isQueued(row)) return
  if (isPlaceholder(row.order)) {
    const levelPrefix = Immediate.of(keys).pack([...queueColumns(row.concurrencyKey), ...levelColumns(row)])
    // The order is not known yet. The commit writes its versionstamp after this prefix and a one-byte type code.
    stampEntry(tx, entry, levelPrefix.length + 1)
  }
  deferredWrites(tx).addPendingEntry(entry, keys.pendingWatchKey)
  ReadyKeys.recordAdd(jobScope, row)
}

const EMPTY = new Uint8Array(0)

const sameIndexEntry = (a: StoredJobRow, b: StoredJobRow): boolean => {
  if (a.state !== b.state) return false
  if (a.state !== "pending") return a.state === "running"
  const isSameIndex = isWaiting(a) === isWaiting(b) && sameConcurrencyKey(a.concurrencyKey, b.concurrencyKey)
  const isSameRank = a.lane === b.lane && a.priority === b.priority
  const isSameTime = a.scheduledAt === b.scheduledAt && sameValue(a.order, b.order) && a.sequence === b.sequence
  return isSameIndex && isSameRank && isSameTime
}

/** Returns whether a job is waiting for parents. */
export const isWaiting = ({ parents, state }: StoredJobRow): boolean =>
  state === "pending" && parents !== undefined && parents.remaining > 0

/** Returns the key of a job's index entry, or `undefined` if the job is running. */
export const indexKey = (keys: JobKeys, id: Tuple.Element, row: StoredJobRow): Uint8Array | undefined => {
  if (row.state === "running") return undefined
  if (row.state !== "pending") return Ended.of(keys).pack([row.state, row.endedAt, id])
  if (isWaiting(row)) return Waiting.of(keys).pack([id])
  const { order, scheduledAt, sequence } = row
  const [hasKey, key] = queueColumns(row.concurrencyKey)
  const [lane, priority] = levelColumns(row)
  return order === undefined
    ? Scheduled.of(keys).pack([hasKey, key, lane, priority, scheduledAt, sequence, id])
    : Immediate.of(keys).pack([hasKey, key, lane, priority, new Tuple.Versionstamp(order), scheduledAt, sequence, id])
}

/** An index whose keys end with the id of a job. */
export type JobIndex = Table.Rows<any, any>

/** Returns the indexes that hold the jobs in a state, in listing order, each with the range of those jobs. Running jobs have none. */
export const indexesOf = (
  keys: JobKeys,
  state: Exclude<State, "running"> | undefined
): ReadonlyArray<readonly [JobIndex, Tuple.KeyRange]> => {
  if (state === "finished" || state === "dead") return [[Ended.of(keys), Ended.of(keys).bounds({ within: [state] })]]
  const tables = state === "pending" ? [Immediate, Scheduled, Waiting] : [JobRows]
  return tables.map((table) => [table.of(keys), table.of(keys).bounds()])
}

/** An index entry and its job. */
export interface IndexEntry {
  readonly key: Uint8Array
  readonly id: Tuple.Element
}

/**
 * Reads the oldest entries of ended jobs. Their keys are `[state, end time, id]`. An invalid key gets the id `null`,
 * and so is an orphan.
 */
export const readEnded = (
  { keys, tx }: Pick<JobScope, "keys" | "tx">,
  state: "finished" | "dead",
  options: Omit<Table.RangeOptions<readonly ["finished" | "dead", number]>, "within">
): Effect.Effect<ReadonlyArray<IndexEntry & { readonly endedAt: number }>> =>
  Effect.map(
    Ended.of(keys).range(tx, { ...options, within: [state] }),
    (rows) => rows.map(({ key, rawKey }) => ({ key: rawKey, endedAt: key?.[1] ?? 0, id: key?.[2] ?? null }))
  )

/** The growing numbers of entries among which `findOldestDead` looks. */
const OLDEST_DEAD_LIMITS = [1, 100, 10_000]

/**
 * Returns the entry of the oldest dead job that was not cancelled. If 10,000 cancelled jobs precede that job, returns the
 * last of those instead.
 */
export const findOldestDead = Effect.fnUntraced(function*(scope: Pick<JobScope, "keys" | "tx">) {
  const { keys, tx } = scope
  let last: (IndexEntry & { readonly endedAt: number }) | undefined
  for (const limit of OLDEST_DEAD_LIMITS) {
    const [dead, hints] = yield* allReads([
      readEnded(scope, "dead", { limit, snapshot: true }),
      CancelledJobs.of(keys).range(tx, { limit, snapshot: true })
    ])
    const cancelled = new Set(hints.map(({ key }) => key && elementToMapKey(key)))
    const oldest = dead.find(({ endedAt, id }) => !cancelled.has(elementToMapKey([endedAt, id])))
    if (oldest !== undefined || dead.length < limit) return oldest
    last = dead.at(-1)
  }
  return last
})

/** Returns whether `entry` is the index key that the job's row implies. */
export const isCurrentIndexKey = (
  keys: JobKeys,
  id: Tuple.Element,
  row: StoredJobRow | undefined,
  entry: Uint8Array
): boolean => {
  const expected = row === undefined ? undefined : indexKey(keys, id, row)
  return expected !== undefined && Tuple.equalsBytes(expected, entry)
}

/**
 * Clears an orphaned index entry. The entry is read first, so that two transactions that clear it
 * concurrently conflict and only one of them updates the counter.
 */
export const clearOrphan = ({ keys, tx }: JobScope, entry: Uint8Array, from: State): Effect.Effect<void> =>
  Effect.map(tx.get(entry), (found) => {
    if (found === undefined) return
    tx.clear(entry)
    tx.add(keys.transition(from, "none"), Counters.PLUS_ONE)
    if (Ranges.inSubtree(entry, Waiting.prefixOf(keys))) WaitingJobCount.of(keys).add(tx, [], -1)
  })

/** Wakes the subscribers of a job, and the idle maintenance loops of its type. */
export const notifyChange = (tx: Attempt, keys: JobKeys, id: Tuple.Element): void => {
  recordChange(tx, keys.job(id))
  deferredWrites(tx).notify(keys.changedWatchKey)
}

/** Replaces a job's row and updates the indexes, counters and watch keys. */
export const writeJob = (
  jobScope: JobScope,
  id: Tuple.Element,
  before: StoredJobRow | undefined,
  after: StoredJobRow | undefined
): void => {
  const { keys, tx } = jobScope
  const isSameEntry = before !== undefined && after !== undefined && sameIndexEntry(before, after)
  if (!isSameEntry) {
    if (before !== undefined) removeFromIndex(jobScope, id, before, after?.state === "running")
    if (after !== undefined) addToIndex(jobScope, id, after)
  }
  const from = before?.state ?? "none"
  const to = after?.state ?? "none"
  if (from !== to) {
    const counter = keys.transition(from, to)
    tx.add(counter, Counters.PLUS_ONE)
    if (keys.watchedCounters.includes(counter)) deferredWrites(tx).notifyByCounter(keys.changedWatchKey)
  }
  writeRow(tx, keys, id, before, after)
  // A job that runs a side effect of a server (a durable action) is also indexed by that server, its `requester`.
  if (before === undefined && after?.requester !== undefined) Requesters.of(keys).set(tx, [after.requester, id], null)
  if (after === undefined && before?.requester !== undefined) Requesters.of(keys).clear(tx, [before.requester, id])
  if (from === "dead" && before?.requester) DeadActions.of(keys).clear(tx, [before.requester, id])
  if (to === "dead" && after?.requester) DeadActions.of(keys).set(tx, [after.requester, id], null)
  if (before?.failedData !== undefined && after?.failedData === undefined) FailingJobs.of(keys).clear(tx, [id])
  if (from === "dead" || to === "dead") updateCancelHints(jobScope, id, before, after)
  // A new job cannot have subscribers yet.
  if (before !== undefined && before.revision !== after?.revision) notifyChange(tx, keys, id)
}

/** Calls `writeJob`. If the job was running, also lets claims visit its concurrency key again (invariant 2). */
export const writeJobAndResumeKey = (
  jobScope: JobScope,
  id: Tuple.Element,
  before: StoredJobRow | undefined,
  after: StoredJobRow | undefined
): Effect.Effect<void> => {
  writeJob(jobScope, id, before, after)
  const concurrencyKey = before?.state === "running" ? before.concurrencyKey : undefined
  return concurrencyKey === undefined ? Effect.void : ReadyKeys.resumeAfterRun(jobScope, concurrencyKey)
}
