/**
 * Where a job lies: its row read, and the store's indexes brought from one row to another. They follow from the row alone:
 * `change` writes them, and nothing else does.
 *
 * 1. A pending job lies in the pending queue or, while its key has no place, among the parked ones of the key, or, while
 *    it waits for other jobs, among those that wait (dependents.ts). A running job has a lock and an activity entry, and
 *    holds a place of its key. A finished or dead job lies in `ended`.
 * 2. Every write of a holder reads the row and compares the lock first (rule J2): what a holder that lost its job tries
 *    to write is not there.
 * 3. Whatever takes a job of a key out of the pending queue or out of running, but for `accept` itself, brings one
 *    parked job of the key back into the queue; `accept` parks it again if there is no place. Whoever ends the last
 *    run of a key clears the key's counter.
 * 4. An entry of an index whose row is gone, or says that the job lies elsewhere, is cleared by who meets it, and the
 *    job that it stood for leaves its state. Only damage leaves such entries behind: that of a row, and its removal.
 * 5. The bell "pending" rings when a job enters the queue or a place becomes free, "changed" when a subscriber could see
 *    a difference, "revoked" when a running job is taken from its holder.
 */
import * as Effect from "effect/Effect"
import * as Tuple from "../../../Tuple.ts"
import * as Bytes from "../../encoding/bytes.ts"
import * as Counters from "../../encoding/counters.ts"
import type { Attempt } from "../../transaction/attempt.ts"
import { Halt, damagedRowError } from "../definition/errors.ts"
import type { JobKeys, State } from "../definition/layout.ts"
import { compareClaimOrder, type JobScope } from "../definition/model.ts"
import { deferredWrites } from "./deferredWrites.ts"
import { decodeRow, type StoredJobRow, writeRow } from "./row.ts"

/**
 * The row of a job, for those who look at many: one that cannot be read is `"unreadable"`, and not theirs to touch. One
 * that runs is prepared for whatever happens to it.
 */
export const tryLoad = ({ keys, tx }: JobScope, id: Tuple.Element): Effect.Effect<StoredJobRow | undefined | "unreadable"> =>
  Effect.flatMapEager(tx.get(keys.job(id)), (bytes): Effect.Effect<StoredJobRow | undefined | "unreadable"> => {
    if (bytes === undefined) return Effect.undefined
    const row = decodeRow(bytes)
    if (row === undefined) return Effect.succeed("unreadable" as const)
    return row.state === "running"
      ? Effect.mapEager(deferredWrites(tx).loadLease(keys, id), () => row)
      : Effect.succeed(row)
  })

/** Asks a far store at once of jobs that are loaded one after another, and of what the running ones of them need. */
export const prefetchRows = (
  { keys, tx }: JobScope,
  ids: () => ReadonlyArray<Tuple.Element>,
  areRunning: boolean
): Effect.Effect<void> =>
  tx.prefetch(() => ids().flatMap((id) => areRunning ? [keys.job(id), keys.lease(id)] : [keys.job(id)]))

/** The row of a job that the caller names. One that cannot be read is a defect. */
export const load = (jobScope: JobScope, id: Tuple.Element): Effect.Effect<StoredJobRow | undefined> =>
  Effect.flatMapEager(
    tryLoad(jobScope, id),
    (row) => row === "unreadable" ? Effect.die(damagedRowError(jobScope.model.type, id)) : Effect.succeed(row)
  )

/** Whether a row is that of a job which runs under a lock (2). */
export const isLeasedWith = (row: StoredJobRow | undefined | "unreadable", token: Uint8Array): row is StoredJobRow =>
  typeof row === "object" && row.state === "running" && row.token !== undefined && Tuple.equalsBytes(row.token, token)

/** The row of a job that its caller holds, or the refusal. */
export const loadLeased = (jobScope: JobScope, id: Tuple.Element, token: Uint8Array): Effect.Effect<StoredJobRow, Halt> =>
  Effect.flatMapEager(
    tryLoad(jobScope, id),
    (row) => isLeasedWith(row, token) ? Effect.succeed(row) : Effect.fail(new Halt({ type: jobScope.model.type, id }))
  )

const removeFromIndex = (tx: Attempt, keys: JobKeys, id: Tuple.Element, row: StoredJobRow): void => {
  const entry = indexKey(keys, id, row)
  if (entry !== undefined) return tx.clear(entry)
  deferredWrites(tx).updateLease(keys, id, false)
  if (row.concurrencyKey !== undefined) tx.add(keys.runningCount(row.concurrencyKey), Counters.MINUS_ONE)
}

const addToIndex = (tx: Attempt, keys: JobKeys, id: Tuple.Element, row: StoredJobRow): void => {
  const entry = indexKey(keys, id, row)
  if (entry !== undefined) {
    if (row.state === "pending" && !row.isParked && !isWaiting(row)) deferredWrites(tx).notify(keys.pendingWatchKey)
    return tx.set(entry, EMPTY)
  }
  deferredWrites(tx).updateLease(keys, id, true)
  if (row.concurrencyKey !== undefined) tx.add(keys.runningCount(row.concurrencyKey), Counters.PLUS_ONE)
}

const EMPTY = new Uint8Array(0)

const sameIndexEntry = (a: StoredJobRow, b: StoredJobRow): boolean =>
  a.state === b.state && (a.state === "running" ||
    (a.state === "pending" && a.priority === b.priority && a.scheduledAt === b.scheduledAt &&
      a.order === b.order && a.isParked === b.isParked && isWaiting(a) === isWaiting(b)))

/** Whether a job waits for the end of others. */
export const isWaiting = ({ parents, state }: StoredJobRow): boolean =>
  state === "pending" && parents !== undefined && parents.remaining > 0

/** Where the entry of a job that does not run lies; `undefined` for one that runs. */
export const indexKey = (keys: JobKeys, id: Tuple.Element, row: StoredJobRow): Uint8Array | undefined => {
  const { order, priority, scheduledAt } = row
  switch (row.state) {
    case "pending":
      if (isWaiting(row)) return keys.waitingJob(id)
      if (order === undefined) {
        return row.isParked
          ? keys.parkedJob(row.concurrencyKey!, { id, priority, scheduledAt })
          : keys.pendingJob({ id, priority, scheduledAt })
      }
      return row.isParked
        ? keys.parkedImmediateJob(row.concurrencyKey!, { id, priority, scheduledAt, order })
        : keys.immediateJob({ id, priority, scheduledAt, order })
    case "running":
      return undefined
    default:
      return keys.endedJob(row.state, row.endedAt, id)
  }
}

/** Whether an entry is that of its job, whose row was read. */
export const isCurrentIndexKey = (keys: JobKeys, id: Tuple.Element, row: StoredJobRow | undefined, entry: Uint8Array): boolean => {
  const expected = row === undefined ? undefined : indexKey(keys, id, row)
  return expected !== undefined && Tuple.equalsBytes(expected, entry)
}

/** Clears an entry that is not its job's (4). Who reads the row and the entry does so once, whoever else meets it. */
export const clearOrphan = ({ keys, tx }: JobScope, entry: Uint8Array, from: State): Effect.Effect<void> =>
  Effect.map(tx.get(entry), (found) => {
    if (found === undefined) return
    tx.clear(entry)
    tx.add(keys.transition(from, "none"), Counters.PLUS_ONE)
  })

/** Brings a job from one row to another, with all that follows from it (1, 5). */
export const writeJob = (
  { keys, model, tx }: JobScope,
  id: Tuple.Element,
  before: StoredJobRow | undefined,
  after: StoredJobRow | undefined
): void => {
  const isSameEntry = before !== undefined && after !== undefined && sameIndexEntry(before, after)
  if (!isSameEntry) {
    if (before !== undefined) removeFromIndex(tx, keys, id, before)
    if (after !== undefined) addToIndex(tx, keys, id, after)
  }
  const from = before?.state ?? "none"
  const to = after?.state ?? "none"
  if (from !== to) tx.add(keys.transition(from, to), Counters.PLUS_ONE)
  writeRow(tx, keys, id, before, after)
  // nobody can wait for changes of a job that was not there
  if (before !== undefined && before.revision !== after?.revision) deferredWrites(tx).notify(keys.changedWatchKey)
  if (from === "running" && to !== "running" && model.maxRunning !== Infinity) deferredWrites(tx).notify(keys.pendingWatchKey)
}

/** The same, and a parked job of the key gets its chance (3). */
export const writeJobAndUnpark = (
  jobScope: JobScope,
  id: Tuple.Element,
  before: StoredJobRow,
  after: StoredJobRow | undefined
): Effect.Effect<void> => {
  writeJob(jobScope, id, before, after)
  const { concurrencyKey } = before
  if (concurrencyKey === undefined) return Effect.void
  return before.state === "running"
    ? Effect.andThen(clearZeroRunningCount(jobScope, concurrencyKey), unpark(jobScope, concurrencyKey))
    : unpark(jobScope, concurrencyKey)
}

/**
 * The counter of a key of which nothing runs any more is cleared: keys may be as many as jobs. The read conflicts: of two
 * who end the last two runs at the same time, neither would clear it.
 */
export const clearZeroRunningCount = ({ keys, tx }: JobScope, concurrencyKey: Tuple.Element): Effect.Effect<void> => {
  const counterKey = keys.runningCount(concurrencyKey)
  return Effect.map(tx.get(counterKey), (bytes) => Counters.read(bytes) <= 0 ? tx.clear(counterKey) : undefined)
}

/** What is parked of a key, by kind: each is in its order. */
const parkedRanges = (keys: JobKeys, concurrencyKey: Tuple.Element): ReadonlyArray<Tuple.KeyRange> => [
  keys.parkedImmediateRange(concurrencyKey),
  keys.parkedRange(concurrencyKey)
]

/**
 * The first parked job of a key goes back into the queue; one that cannot be read stays where it is. Jobs that were due at
 * once stand in the order of their commits, those that were due at a time in that of their times; clocks decide only
 * between the two.
 */
export const unpark = Effect.fnUntraced(function*(jobScope: JobScope, concurrencyKey: Tuple.Element) {
  const { keys, model, tx } = jobScope
  const compare = compareClaimOrder(model)
  const ranges = parkedRanges(keys, concurrencyKey).map(({ begin, end }) => ({ begin, end }))
  for (;;) {
    const heads = yield* Effect.forEach(
      ranges,
      (range) => Effect.map(tx.getRange(range.begin, range.end, { limit: 1 }), ([first]) => ({ range, first })),
      { concurrency: "unbounded" }
    )
    const [next] = heads.flatMap(({ first, range }) => {
      if (first === undefined) return []
      return [{ range, entry: first.key, position: keys.decodeParkedKey(first.key) }]
    }).sort((a, b) => a.position === undefined || b.position === undefined ? 0 : compare(a.position, b.position))
    if (next === undefined) return
    const { position, entry, range } = next
    const row = position === undefined ? "unreadable" : yield* tryLoad(jobScope, position.id)
    if (row !== "unreadable") {
      if (isCurrentIndexKey(keys, position!.id, row, entry)) return writeJob(jobScope, position!.id, row, { ...row!, isParked: false })
      yield* clearOrphan(jobScope, entry, "pending")
    }
    range.begin = Bytes.next(entry)
  }
})

/**
 * What a job that is due at once is ordered by: what was committed before this transaction began has a lower number, what
 * begins after its commit a higher one, whatever the clocks of their processes show.
 */
export const currentOrder = ({ tx }: JobScope): Effect.Effect<number> => Effect.mapEager(tx.readVersion, Number)
