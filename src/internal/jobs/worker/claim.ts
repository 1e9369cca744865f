/**
 * Claims jobs from the pending queue.
 *
 * Owner: the calling fiber owns its transaction and its reservations, and clears the reservations on every exit path.
 *
 * 1. Candidates are found with snapshot reads, but the row of each claimed job is read with a read conflict. Two
 *    transactions that claim the same job conflict and one of them retries, so a job never has two lease owners.
 * 2. The due jobs of a lane are claimed by priority, highest first, and then by due time. The lanes share the slots
 *    (`definition/lanes.ts`). Fibers of one process skip the candidates
 *    that other fibers have reserved. After a conflict with another process, a claim starts at a random one of the first
 *    `claimSpread` batches of the highest priority, so that the processes choose different jobs.
 * 3. A job whose concurrency key is at its limit is parked, so that later scans do not see it again
 *    (`storage/indexes.ts`).
 * 4. A job with undecodable data is postponed and eventually becomes dead, so it does not block the queue. A job with a
 *    damaged row is skipped. An orphaned queue entry is cleared (`storage/indexes.ts`).
 * 5. A caller that finds no job does not poll. It waits until the "pending" watch key differs from the value read in
 *    the same transaction as the queue, or until the wall clock reaches the next due time, even if the clock is
 *    adjusted. At `maxRunning`, it waits for the "changed" watch key instead. The end of every run changes that key, even in
 *    a process that does not know the limit.
 * 6. A job that is held back after a lease expiry (`poisonIsolation.ts`) moves to the lane of suspects. Any other job that
 *    is held back ends the scan of its lane.
 * 7. A due job that needs another version of the application is left to other workers for a while (`declinedJobs.ts`).
 */
import * as Effect from "effect/Effect"
import * as Random from "effect/Random"
import * as Result from "effect/Result"
import type { BackendError } from "../../../BackendError.ts"
import type * as Tuple from "../../../Tuple.ts"
import * as Bytes from "../../base/encoding/bytes.ts"
import * as Counters from "../../base/encoding/counters.ts"
import { sleepUntil } from "../../base/runtime/clock.ts"
import { allReads } from "../../base/runtime/eager.ts"
import type { Attempt } from "../../store/transaction/attempt.ts"
import { transact } from "../../store/transaction/retryLoop.ts"
import { CurrentAttempt } from "../../store/transaction/service.ts"
import type { ObservedValue, SharedWatch } from "../../store/transaction/sharedWatch.ts"
import { type Lane, LANES, LaneShares, type LaneSlots } from "../definition/lanes.ts"
import { RunningCounts, Transitions } from "../definition/layout.ts"
import { decodeData, elementToMapKey, isRateLimited, type JobScope, type JobTypeModel } from "../definition/model.ts"
import type { JobTypeRuntime } from "../maintenance/typeRuntime.ts"
import { sumTransitions } from "../operations/list.ts"
import {
  clearOrphan,
  isCurrentIndexKey,
  type PendingEntry,
  prefetchData,
  tryLoad,
  unpark,
  writeJob
} from "../storage/indexes.ts"
import { type Job, makeJob } from "../storage/job.ts"
import { countOnCommit } from "../storage/metrics.ts"
import * as Rates from "../storage/rateLimits.ts"
import { readData, type StoredJobRow } from "../storage/row.ts"
import * as Settings from "../storage/settings.ts"
import { hasDeferredParentFailure, postponeUndecodable, recheckParents, start } from "../storage/stateMachine.ts"
import { DeclinedJobs } from "./declinedJobs.ts"
import { PendingCursor } from "./pendingCursor.ts"
import { type PoisonIsolator, stageOf } from "./poisonIsolation.ts"

/** Minimum number of queue entries that a scan reads at a time. */
const MIN_PAGE_ROWS = 16

/** Maximum number of queue entries over which conflicting processes spread their claims. */
const MAX_SPREAD_ROWS = 640

/** Maximum number of entries that one transaction parks, postpones or clears. The next scan continues the work. */
const MAX_DEQUEUED_UNCLAIMED = 200

/** Maximum number of jobs that one scan skips. */
const MAX_SKIPPED = 200

/** Number of suspects that a scan finds held back before it leaves their lane. A later one may be of another stage. */
const MAX_HELD_SUSPECTS = 16

/**
 * Maximum job data that one transaction claims, in bytes, so that reading the data fits in the five-second transaction
 * limit.
 */
const MAX_CLAIM_DATA_BYTES = 8_000_000

/**
 * Transaction size, in bytes, at which claiming stops. One more claim then still fits well within the transaction size
 * limit, even with a long id and concurrency key.
 */
const MAX_CLAIM_WRITE_BYTES = 4_000_000

/** A due time that is never reached. */
const NEVER = Infinity

export interface ClaimRequest {
  readonly limit: number
  /** The latest due time to claim, in milliseconds since the epoch. It defaults to the current time. */
  readonly maxScheduledTime: number | undefined
  /** The slots that the caller's jobs occupy. Without them, the lanes take turns. */
  readonly slots?: LaneSlots
  /** Without an isolator, suspects are claimed like other jobs. */
  readonly isolator?: PoisonIsolator
  /** Whether the result has `remoteClaims`, which costs a read. */
  readonly countsRemoteClaims?: boolean
}

export interface ClaimResult {
  readonly jobs: ReadonlyArray<Job<any>>
  /** The row of each claimed job. */
  readonly rows: ReadonlyArray<StoredJobRow>
  /** The watch that announces more work, and its value at the time of the scan. */
  readonly watch: SharedWatch
  readonly observed: ObservedValue
  /** The time at which the next job becomes due, or `Infinity` if none is known. */
  readonly nextDueAt: number
  /** Whether the scan stopped at a limit, so that more jobs may be claimable immediately. */
  readonly hasMore: boolean
  /** The number of claims that other processes have ever made, plus a constant. */
  readonly remoteClaims: number | undefined
  /** The type's current lease timeout. */
  readonly leaseTimeoutMillis: number
  readonly isPaused: boolean
}

/** What a caller keeps of a scan in order to wait for more jobs. */
export type ScanEnd = Pick<ClaimResult, "nextDueAt" | "observed" | "watch">

const UNLIMITED: Rates.RateAllowance = { jobs: Infinity, nextAt: NEVER }

/** The state of one scan of the pending queue. */
class ClaimScan {
  readonly jobs: Array<Job<any>> = []
  readonly rows: Array<StoredJobRow> = []
  /** Number of jobs that were left in the queue because their rate limit slot is in the future. */
  skipped = 0
  heldSuspects = 0
  /** Number of entries that were parked, postponed, cleared or left to other workers. */
  dequeuedUnclaimed = 0
  /** Number of updates to the rate logs of concurrency keys. */
  rateLogWrites = 0
  /** Number of claimed jobs that count towards the type's rate limit. */
  starts = 0
  dataBytes = 0
  readonly jobScope: JobScope
  readonly runtime: JobTypeRuntime
  readonly declined: DeclinedJobs
  readonly cursor: PendingCursor
  readonly shares: LaneShares
  readonly isolator: PoisonIsolator | undefined
  /**
   * The keys of the queue entries that this transaction has reserved, so that other fibers in this process skip them.
   */
  readonly reservedKeys: Array<string>

  constructor(
    jobScope: JobScope,
    runtime: JobTypeRuntime,
    request: ClaimRequest,
    cursor: PendingCursor,
    reservedKeys: Array<string>
  ) {
    this.jobScope = jobScope
    this.runtime = runtime
    this.declined = new DeclinedJobs(runtime, jobScope.model, jobScope.tx.timeMillis)
    this.cursor = cursor
    this.shares = new LaneShares(runtime.lastLane, request.slots)
    this.isolator = request.isolator
    this.reservedKeys = reservedKeys
  }

  /** Returns whether the scan has reached one of its limits. */
  isFull(limit: number): boolean {
    const hasPassedTooMany = this.dequeuedUnclaimed >= MAX_DEQUEUED_UNCLAIMED || this.skipped >= MAX_SKIPPED
    if (this.jobs.length >= limit || hasPassedTooMany) return true
    return this.dataBytes >= MAX_CLAIM_DATA_BYTES || this.jobScope.tx.size >= MAX_CLAIM_WRITE_BYTES
  }

  /** Leaves a job that poison-job isolation holds back. */
  holdBack(id: Tuple.Element, row: StoredJobRow): void {
    if (row.lane === "suspect") {
      this.heldSuspects++
      if (this.heldSuspects >= MAX_HELD_SUSPECTS) this.cursor.close(row.lane)
    } else if (row.expiredLeases > 0) {
      writeJob(this.jobScope, id, row, { ...row, lane: "suspect" })
      this.dequeuedUnclaimed++
    } else this.cursor.close(row.lane)
  }

  /** Returns whether a concurrency key is below its limit, counting the jobs that this transaction has claimed. */
  hasCapacity(concurrencyKey: Tuple.Element): Effect.Effect<boolean> {
    const limit = this.jobScope.model.maxRunningPerConcurrencyKey
    if (limit === Infinity) return Effect.succeed(true)
    const { keys, tx } = this.jobScope
    return Effect.map(RunningCounts.of(keys).get(tx, [concurrencyKey]), (count = 0) => count < limit)
  }
}

/** Builds a fencing token from the id of the transaction attempt and the job's index among the claimed jobs. */
export const makeFencingToken = (tx: Attempt, index: number): Uint8Array => {
  const token = new Uint8Array(tx.attemptId.length + 2)
  token.set(tx.attemptId)
  Bytes.writeUint16(token, tx.attemptId.length, index)
  return token
}

/** Only a concurrent claim conflicts with this read. A concurrent end makes the count too high, which is safe. */
const countRunning = ({ keys, tx }: JobScope): Effect.Effect<number> =>
  Effect.map(Transitions.of(keys).range(tx, { within: ["run"], snapshot: true }), (rows) => {
    tx.addReadConflict(Bytes.singleKeyRange(keys.transition("pending", "running")))
    const { entered, left } = sumTransitions(rows, "running")
    return entered - left
  })

/** Claims, parks, postpones or skips one candidate. The effect starts eagerly. */
const tryClaim = Effect.fnUntracedEager(function*(scan: ClaimScan, pendingKey: Uint8Array, id: Tuple.Element) {
  const { jobScope } = scan
  let row = yield* tryLoad(jobScope, id)
  if (row === "unreadable") return yield* scan.runtime.warnUnreadable(id)
  if (row === undefined || !isCurrentIndexKey(jobScope.keys, id, row, pendingKey)) {
    scan.dequeuedUnclaimed++
    return yield* clearOrphan(jobScope, pendingKey, "pending")
  }
  if (hasDeferredParentFailure(row)) {
    // Each parent costs reads, so each counts towards the limit of the scan.
    scan.dequeuedUnclaimed += row.parents!.count
    row = yield* recheckParents(jobScope, id, row)
    if (row === undefined) return
  }
  // A caller with a future `maxScheduledTime` must still respect the delay of an undecodable job.
  if (row.undecodableSince !== undefined && row.scheduledAt > jobScope.tx.timeMillis) return
  if (scan.declined.leaveDeclined(pendingKey, id, row)) {
    scan.dequeuedUnclaimed++
    return
  }
  if (row.concurrencyKey !== undefined && !(yield* scan.hasCapacity(row.concurrencyKey))) {
    writeJob(jobScope, id, row, { ...row, isParked: true })
    scan.dequeuedUnclaimed++
    return
  }
  if (scan.isolator !== undefined) {
    const stage = yield* stageOf(jobScope.model, row, jobScope.tx.timeMillis)
    if (!scan.isolator.admit(id, stage, scan.jobs.length)) return scan.holdBack(id, row)
  }
  const rate = jobScope.model.rateLimitPerConcurrencyKey
  if (rate !== undefined && row.concurrencyKey !== undefined && isRateLimited(jobScope.model, row.lane)) {
    const slot = yield* Rates.startOrReserveSlot(jobScope, rate, row.concurrencyKey, row)
    scan.rateLogWrites++
    if (slot !== undefined) {
      // A claim with a future `maxScheduledTime` must not move the job's existing slot.
      if (row.hasSlot && row.scheduledAt > jobScope.tx.timeMillis) {
        scan.skipped++
        return
      }
      scan.dequeuedUnclaimed++
      return writeJob(jobScope, id, row, { ...row, scheduledAt: slot, order: undefined, hasSlot: true })
    }
  }
  const { data } = yield* readData(jobScope.tx, jobScope.keys, id, row)
  scan.dataBytes += data.length
  const decoded = decodeData(jobScope.model, id, data)
  if (Result.isFailure(decoded)) {
    scan.dequeuedUnclaimed++
    if (scan.declined.leaveUndecodable(pendingKey, row)) return
    const { message } = decoded.failure
    yield* scan.runtime.warnUnreadable(
      id,
      `${message}. The job is postponed in case another version of the application can decode it`
    )
    yield* postponeUndecodable(jobScope, id, row, message, scan.declined.isFull ? yield* Random.next : 1)
    return
  }
  const token = makeFencingToken(jobScope.tx, scan.jobs.length)
  const started: StoredJobRow = start(jobScope, id, row, token)
  scan.jobs.push(makeJob(jobScope.model.type, id, token, started, decoded.success))
  scan.rows.push(started)
  scan.shares.take(row.lane)
  if (isRateLimited(jobScope.model, row.lane)) scan.starts++
})

/** Returns the number of queue entries to read in order to find `count` candidates. */
const pageRows = ({ reservations }: JobTypeRuntime, count: number): number =>
  Math.max(MIN_PAGE_ROWS, count + reservations.size) + 1

/** Returns the number of candidates among which a claim of `limit` jobs chooses its batch. */
const spreadRows = ({ claimSpread }: JobTypeRuntime, limit: number): number =>
  Math.max(limit, Math.min(MAX_SPREAD_ROWS, claimSpread * limit))

/** Scans the queue in claim order, starting with the cursor's first page. Returns `true` if the next scan may find more. */
const scanQueue = Effect.fnUntraced(function*(scan: ClaimScan, limit: number, maxStarts: number) {
  const { cursor, jobScope, runtime, shares } = scan
  const isUnreserved = ({ key }: PendingEntry) =>
    !scan.declined.skips(key) && !runtime.reservations.has(Bytes.toLatin1(key))
  if (runtime.claimSpread > 1) cursor.spread(spreadRows(runtime, limit), limit, yield* Random.next, isUnreserved)
  for (let isFirst = true;; isFirst = false) {
    const isAtRateLimit = scan.starts >= maxStarts
    if (isAtRateLimit) {
      for (const lane of LANES) {
        if (isRateLimited(jobScope.model, lane)) cursor.close(lane)
      }
    }
    if (isFirst || cursor.needsFill) {
      const remaining = limit - scan.jobs.length
      yield* cursor.fill(pageRows(runtime, remaining + scan.declined.size))
      yield* prefetchData(jobScope, () => cursor.upcoming(shares, remaining, isUnreserved).map(({ id }) => id))
    }
    const entry = cursor.shift(shares)
    // The next scan learns when the rate limit allows another start.
    if (entry === undefined) return isAtRateLimit && scan.starts > 0
    if (isUnreserved(entry)) yield* reserveAndClaim(scan, entry.key, entry.id)
    if (scan.isFull(limit)) return true
  }
})

const reserveAndClaim = (scan: ClaimScan, key: Uint8Array, id: Tuple.Element): Effect.Effect<void> => {
  const mapKey = Bytes.toLatin1(key)
  scan.runtime.reservations.add(mapKey)
  scan.reservedKeys.push(mapKey)
  return tryClaim(scan, key, id)
}

/** Claims jobs within a transaction. The caller that runs the transaction must clear the keys added to `reservedKeys`. */
export const claimJobs = Effect.fnUntraced(function*(
  runtime: JobTypeRuntime,
  model: JobTypeModel,
  tx: Attempt,
  request: ClaimRequest,
  reservedKeys: Array<string>
): Effect.fn.Return<ClaimResult> {
  const jobScope: JobScope = { model, tx, keys: runtime.keys }
  const hasFixedDueTime = request.maxScheduledTime !== undefined
  const cursor = new PendingCursor(jobScope, request.maxScheduledTime)
  const { maxRunning, rateLimit } = model
  const settingsKey = Settings.StoredSettings.prefixOf(runtime.keys)
  const [{ isPaused, leaseTimeoutMillis }, observed, claims, running, changed, allowance] = yield* allReads([
    Settings.read(jobScope),
    runtime.pendingWatch.beginRead(settingsKey)(tx),
    request.countsRemoteClaims ? tx.get(runtime.keys.transition("pending", "running"), "snapshot") : Effect.undefined,
    maxRunning === Infinity ? Effect.succeed(0) : countRunning(jobScope),
    maxRunning === Infinity ? Effect.undefined : runtime.changedWatch.beginRead(settingsKey)(tx),
    rateLimit === undefined ? Effect.succeed(UNLIMITED) : Rates.readAllowance(jobScope, rateLimit),
    // Reading the first page now saves a round trip.
    request.limit === 0 ? Effect.void : cursor.fill(pageRows(runtime, spreadRows(runtime, request.limit)))
  ])
  const empty: ClaimResult = {
    jobs: [],
    rows: [],
    watch: runtime.pendingWatch,
    observed,
    nextDueAt: NEVER,
    hasMore: false,
    remoteClaims: request.countsRemoteClaims ? Counters.decode(claims) - runtime.claimCount : undefined,
    leaseTimeoutMillis,
    isPaused
  }
  if (isPaused || request.limit === 0) return empty
  if (running >= maxRunning) return { ...empty, watch: runtime.changedWatch, observed: changed! }
  const scan = new ClaimScan(jobScope, runtime, request, cursor, reservedKeys)
  const exempt = rateLimit && cursor.upcoming(scan.shares, request.limit, ({ lane }) => !isRateLimited(model, lane))
  const limit = Math.min(request.limit, maxRunning - running, allowance.jobs + (exempt?.length ?? 0))
  if (limit === 0) {
    return { ...empty, nextDueAt: Math.min(allowance.nextAt, model.isResumable ? cursor.nextDueAt : NEVER) }
  }
  const isFull = yield* scanQueue(scan, tx.pageSize(limit), allowance.jobs)
  const hasMore = isFull && scan.skipped < MAX_SKIPPED
  // A fixed `maxScheduledTime` does not advance with the clock, so later jobs never become due.
  const nextDueAt = hasFixedDueTime ? NEVER : Math.min(cursor.nextDueAt, scan.declined.nextMillis, allowance.nextAt)
  const { jobs, rows } = scan
  yield* recordClaims(scan)
  return { ...empty, jobs, rows, nextDueAt, hasMore }
})

/**
 * Records the claimed jobs in the metrics and the type's rate log, and clears expired rate logs. It also unparks a job of each
 * key that is still below its limit, because the end of a run unparks only one, even if a deployment has raised the limit.
 */
const recordClaims = Effect.fnUntraced(function*(scan: ClaimScan) {
  const { jobs, jobScope, rateLogWrites, rows, starts } = scan
  const keys = new Map<string, { readonly key: Tuple.Element; readonly lane: Lane }>()
  for (const { concurrencyKey: key, lane } of rows) {
    if (key !== undefined) keys.set(elementToMapKey(key), { key, lane })
  }
  yield* allReads(
    [...keys.values()].map(({ key, lane }) => Effect.when(unpark(jobScope, key, lane), scan.hasCapacity(key)))
  )
  const { rateLimit, rateLimitPerConcurrencyKey } = jobScope.model
  jobScope.tx.onCommit.push(() => {
    scan.runtime.claimCount += jobs.length
    if (jobs.length > 0) scan.runtime.lastLane = scan.shares.lastLane
  })
  yield* countOnCommit(jobScope.tx, jobScope.model.type, "claimed", jobs.length)
  if (rateLimit !== undefined && starts > 0) yield* Rates.recordStarts(jobScope, rateLimit, starts)
  if (rateLimitPerConcurrencyKey !== undefined) {
    yield* Rates.clearExpiredLogs(jobScope, rateLimitPerConcurrencyKey, rateLogWrites)
  }
})

/**
 * Clears a transaction's reservations. If the reserved jobs were not claimed, also wakes the fibers that wait for a
 * job, because those fibers may have skipped the reserved jobs.
 */
const clearReservations = (
  runtime: JobTypeRuntime,
  reservedKeys: Array<string>,
  jobs: "claimed" | "unclaimed"
): void => {
  if (reservedKeys.length === 0) return
  for (const mapKey of reservedKeys) runtime.reservations.delete(mapKey)
  reservedKeys.length = 0
  if (jobs === "unclaimed") runtime.pendingWatch.wakeAll()
}

/**
 * Runs a transaction whose `body` claims jobs. Clears the reservations before each retry and at the end, and adjusts
 * `claimSpread` according to whether the transaction conflicted.
 */
export const transactClaim = <A>(
  runtime: JobTypeRuntime,
  body: (tx: Attempt, reservedKeys: Array<string>, isAfterConflict: boolean) => Effect.Effect<A>,
  onPreCommitted: (value: A) => void = () => {}
): Effect.Effect<A, BackendError> =>
  Effect.suspend(() => {
    const reservedKeys: Array<string> = []
    let wasRetried = false
    const run = Effect.flatMap(CurrentAttempt, (tx) => {
      // A retry may claim other jobs or none, so other fibers must look at the reserved jobs again.
      clearReservations(runtime, reservedKeys, "unclaimed")
      return body(tx, reservedKeys, wasRetried)
    })
    return Effect.onExit(
      transact(runtime.tenant, run, {
        onPreCommitted,
        onRetry: (error) => {
          if (error.reason._tag !== "Conflict") return
          wasRetried = true
          if (reservedKeys.length > 0) runtime.recordConflict()
        }
      }),
      (exit) =>
        Effect.sync(() => {
          if (exit._tag === "Success" && !wasRetried && reservedKeys.length > 0) runtime.recordUncontendedClaim()
          clearReservations(runtime, reservedKeys, exit._tag === "Success" ? "claimed" : "unclaimed")
        })
    )
  })

/** Waits until another scan could find a job that the last scan did not. */
export const awaitClaimable = ({ nextDueAt, observed, watch }: ScanEnd): Effect.Effect<void> =>
  nextDueAt === NEVER
    ? watch.awaitChange(observed)
    : Effect.raceFirst(watch.awaitChange(observed), sleepUntil(nextDueAt))
