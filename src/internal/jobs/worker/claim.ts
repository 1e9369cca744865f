/**
 * Taking jobs from the pending queue.
 *
 * Owner: the caller's fiber owns its transaction and its claims; claims are given back on every way out.
 *
 * 1. Candidates are looked for by snapshot; each that is taken has its row read, so two that take one job conflict, and
 *    one of them runs again: never do two hold a job.
 * 2. Of the due jobs the highest priority is taken first, and of these the one that was due first. Fibers of one
 *    process leave each other's candidates alone. Where processes meet, they choose among the next `spread` ones.
 * 3. A job whose key has no free place is parked, so that no later look meets it again (see kept/places.ts, 3).
 * 4. A job whose data cannot be read is put off, and dead in the end, and nobody waits for it. One whose row cannot be read is
 *    passed over. An entry of the queue that is no job's is cleared (kept/places.ts, 4).
 * 5. Who finds nothing waits for the bell, seen in the same transaction as the queue, or for the earliest time at which
 *    a job will be due by the clock, however that is set meanwhile: not for a poll.
 * 6. A job that is suspected of killing its process is taken alone (poisonIsolation.ts), or left and told of.
 */
import type * as DateTime from "effect/DateTime"
import type * as Duration from "effect/Duration"
import * as Effect from "effect/Effect"
import * as Option from "effect/Option"
import * as Random from "effect/Random"
import * as Result from "effect/Result"
import type * as Scope from "effect/Scope"
import type { BackendError } from "../../../BackendError.ts"
import type { Tenant } from "../../../Tenant.ts"
import * as Tuple from "../../../Tuple.ts"
import * as Bytes from "../../encoding/bytes.ts"
import * as Counters from "../../encoding/counters.ts"
import { sleepUntil, monotonicTimeMillis } from "../../runtime/clock.ts"
import { allReads } from "../../runtime/eager.ts"
import type { Attempt } from "../../transaction/attempt.ts"
import { transact } from "../../transaction/retryLoop.ts"
import { CurrentAttempt } from "../../transaction/service.ts"
import type { ObservedValue } from "../../transaction/sharedWatch.ts"
import type { InvalidOption } from "../definition/errors.ts"
import { decodeData, type JobScope, type JobTypeModel, requireOptions, parseWaitTimeout } from "../definition/model.ts"
import { startMaintenance } from "../maintenance/rescuer.ts"
import { type JobTypeRuntime, acquireTypeRuntime } from "../maintenance/typeRuntime.ts"
import { release, parseTimeOption } from "../operations/operations.ts"
import { writeJob, clearOrphan, isCurrentIndexKey, prefetchRows, tryLoad } from "../storage/indexes.ts"
import { type Job, makeJob } from "../storage/job.ts"
import { countOnCommit } from "../storage/metrics.ts"
import * as Rates from "../storage/rateLimits.ts"
import { readData, type StoredJobRow } from "../storage/row.ts"
import * as Settings from "../storage/settings.ts"
import { postponeUndecodable, start } from "../storage/stateMachine.ts"
import { type PendingEntry, PendingCursor } from "./pendingCursor.ts"
import { isSuspect, type PoisonSuspect } from "./poisonIsolation.ts"

/** The fewest rows of the queue that a look reads. */
const MIN_PAGE_ROWS = 16

/** So many entries one transaction parks or clears at the most; the next look goes on. */
const MAX_DEQUEUED_UNCLAIMED = 200

/** So many suspects one look passes: who met one waits until it can run alone. */
const MAX_SKIPPED = 200

/** Data that one transaction takes: many long jobs would not be read within its five seconds. */
const MAX_CLAIM_DATA_BYTES = 8_000_000

/** What a transaction writes when it takes no more: far from its limit, however long ids and keys are. */
const MAX_CLAIM_WRITE_BYTES = 4_000_000

/** Far beyond any time that a job can have. */
const NEVER = Infinity

export interface ClaimRequest {
  readonly limit: number
  /** Jobs due up to here, in milliseconds since 1970; those due now if absent. */
  readonly maxScheduledTime: number | undefined
  /** Something runs beside them: a suspect is left (6). */
  readonly isBusy?: boolean
  /** This one alone is taken, if it is still there. */
  readonly suspect?: PoisonSuspect | undefined
}

export interface ClaimResult {
  readonly jobs: ReadonlyArray<Job<any>>
  /** What was stored of each of them. */
  readonly rows: ReadonlyArray<StoredJobRow>
  /** What the bell showed when there was nothing (more) to take. */
  readonly observed: ObservedValue
  /** When the next job will be due, `Infinity` if none is known. */
  readonly nextDueAt: number
  /** There may be more to take at once. */
  readonly hasMore: boolean
  /** How long a holder may be silent. */
  readonly leaseTimeoutMillis: number
  readonly isPaused: boolean
  /** A job that was left because it should run alone (6). */
  readonly suspect: PoisonSuspect | undefined
  /** The job that was taken should run alone. */
  readonly isIsolated: boolean
}

const UNLIMITED: Rates.RateAllowance = { jobs: Infinity, nextAt: NEVER }

/** The candidates of one look, and where it stopped. */
class ClaimScan {
  readonly jobs: Array<Job<any>> = []
  readonly rows: Array<StoredJobRow> = []
  suspect: PoisonSuspect | undefined
  /** Suspects that were left. */
  skipped = 0
  /** Nothing more may be taken beside what was. */
  isIsolated = false
  /** Entries that were parked, or cleared. */
  dequeuedUnclaimed = 0
  /** How often something was written of the rate of a key. */
  rateLogWrites = 0
  dataBytes = 0
  readonly jobScope: JobScope
  readonly runtime: JobTypeRuntime
  readonly isBusy: boolean
  /** What this transaction has claimed so far. */
  readonly reserved: Array<string>
  /** So many candidates are passed over at first. */
  startOffset: number

  constructor(jobScope: JobScope, runtime: JobTypeRuntime, isBusy: boolean, reserved: Array<string>, startOffset: number) {
    this.jobScope = jobScope
    this.runtime = runtime
    this.isBusy = isBusy
    this.reserved = reserved
    this.startOffset = startOffset
  }

  /** Whether this transaction has done its share. */
  isFull(limit: number): boolean {
    return this.isIsolated || this.jobs.length >= limit || this.dequeuedUnclaimed >= MAX_DEQUEUED_UNCLAIMED ||
      this.skipped >= MAX_SKIPPED || this.dataBytes >= MAX_CLAIM_DATA_BYTES ||
      this.jobScope.tx.size >= MAX_CLAIM_WRITE_BYTES
  }

  /** Whether a key has a free place, counting what this transaction took. */
  hasCapacity(concurrencyKey: Tuple.Element): Effect.Effect<boolean> {
    const limit = this.jobScope.model.maxRunningPerConcurrencyKey
    if (limit === Infinity) return Effect.succeed(true)
    return Effect.map(this.jobScope.tx.get(this.jobScope.keys.runningCount(concurrencyKey)), (bytes) => Counters.read(bytes) < limit)
  }
}

/** The fencing token of a run: the transaction's own number, and the run's place in it. */
const makeFencingToken = (tx: Attempt, index: number): Uint8Array => {
  const token = new Uint8Array(tx.attemptId.length + 2)
  token.set(tx.attemptId)
  Bytes.writeUint16(token, tx.attemptId.length, index)
  return token
}

const countRunning = ({ keys, tx }: JobScope): Effect.Effect<number> => {
  const { begin, end } = Tuple.range([], keys.runTransitions)
  return Effect.map(tx.getRange(begin, end), (rows) => {
    let count = 0
    for (const row of rows) {
      const [from, to] = Tuple.unpack(row.key, keys.runTransitions.length)
      if (to === "running") count += Counters.read(row.value)
      if (from === "running") count -= Counters.read(row.value)
    }
    return count
  })
}

/** Takes one candidate, parks it, or leaves it, and begins at once. */
const tryClaim = Effect.fnUntracedEager(function*(scan: ClaimScan, pendingKey: Uint8Array, id: Tuple.Element) {
  const { jobScope } = scan
  const row = yield* tryLoad(jobScope, id)
  if (row === "unreadable") return yield* scan.runtime.warnUnreadable(id)
  if (row === undefined || !isCurrentIndexKey(jobScope.keys, id, row, pendingKey)) {
    scan.dequeuedUnclaimed++
    return yield* clearOrphan(jobScope, pendingKey, "pending")
  }
  // whoever takes jobs before their time must not take this one up without a pause
  if (row.undecodableSince !== undefined && row.scheduledAt > jobScope.tx.timeMillis) return
  if (row.concurrencyKey !== undefined && !(yield* scan.hasCapacity(row.concurrencyKey))) {
    writeJob(jobScope, id, row, { ...row, isParked: true })
    scan.dequeuedUnclaimed++
    return
  }
  if (yield* isSuspect(jobScope.model, row, jobScope.tx.timeMillis)) {
    if (scan.isBusy || scan.jobs.length > 0) {
      scan.suspect ??= { pendingKey, id }
      scan.skipped++
      return
    }
    scan.isIsolated = true
  }
  const rate = jobScope.model.rateLimitPerConcurrencyKey
  if (rate !== undefined && row.concurrencyKey !== undefined) {
    const slot = yield* Rates.startOrReserveSlot(jobScope, rate, row.concurrencyKey, row)
    scan.rateLogWrites++
    if (slot !== undefined) {
      scan.isIsolated = false
      // whoever takes jobs before their time gives none another slot for it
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
    scan.isIsolated = false
    scan.dequeuedUnclaimed++
    const { message } = decoded.failure
    yield* scan.runtime.warnUnreadable(id, `${message}. It waits for a version of the program that can read it`)
    yield* postponeUndecodable(jobScope, id, row, message)
    return
  }
  const token = makeFencingToken(jobScope.tx, scan.jobs.length)
  const started: StoredJobRow = start(jobScope, id, row, token)
  scan.jobs.push(makeJob(jobScope.model.type, id, token, started, decoded.success))
  scan.rows.push(started)
})

/** Walks the queue, one priority after the other, until enough is taken. */
const scanQueue = Effect.fnUntraced(function*(scan: ClaimScan, limit: number, cursor: PendingCursor) {
  const { runtime } = scan
  const bypassed: Array<PendingEntry> = []
  for (;;) {
    if (cursor.needsFill) {
      const remaining = limit - scan.jobs.length
      yield* cursor.fill(Math.max(MIN_PAGE_ROWS, remaining + runtime.claimSpread + runtime.reservations.size) + 1)
      // the jobs that will be tried, as far as one can know
      const isUnreserved = ({ key }: PendingEntry) => !runtime.reservations.has(Bytes.toText(key))
      const candidates = () =>
        cursor.upcoming(scan.startOffset + remaining, isUnreserved).slice(scan.startOffset).map(({ position }) => position.id)
      yield* prefetchRows(scan.jobScope, candidates, false)
    }
    const entry = cursor.shift()
    if (entry === undefined) break
    if (runtime.reservations.has(Bytes.toText(entry.key))) continue
    if (scan.startOffset > 0) {
      scan.startOffset--
      bypassed.push(entry)
      continue
    }
    yield* reserveAndClaim(scan, entry.key, entry.position.id)
    if (scan.isFull(limit)) return true
  }
  // fewer were there than the choice allowed for
  for (const { key, position } of bypassed) {
    if (scan.isFull(limit)) return true
    if (!runtime.reservations.has(Bytes.toText(key))) yield* reserveAndClaim(scan, key, position.id)
  }
  return scan.isFull(limit)
})

const reserveAndClaim = (scan: ClaimScan, key: Uint8Array, id: Tuple.Element): Effect.Effect<void> => {
  const mapKey = Bytes.toText(key)
  scan.runtime.reservations.add(mapKey)
  scan.reserved.push(mapKey)
  return tryClaim(scan, key, id)
}

/** The step of a transaction that takes jobs. `claimed` is given back by whoever runs the transaction. */
export const claimJobs = Effect.fnUntraced(function*(
  runtime: JobTypeRuntime,
  model: JobTypeModel,
  tx: Attempt,
  request: ClaimRequest,
  reserved: Array<string>
): Effect.fn.Return<ClaimResult> {
  const jobScope: JobScope = { model, tx, keys: runtime.keys }
  const observe = runtime.pendingWatch.beginRead()
  const [settings, watchValue] = yield* allReads([
    Settings.read(jobScope),
    tx.get(runtime.keys.pendingWatchKey, true)
  ])
  const { leaseTimeoutMillis } = settings
  const { isPaused } = settings
  const empty: ClaimResult = {
    jobs: [],
    rows: [],
    observed: observe(watchValue),
    nextDueAt: NEVER,
    hasMore: false,
    leaseTimeoutMillis,
    isPaused,
    suspect: undefined,
    isIsolated: false
  }
  if (isPaused) return empty
  const { maxRunning } = model
  const capacity = maxRunning === Infinity ? request.limit : Math.min(request.limit, maxRunning - (yield* countRunning(jobScope)))
  if (capacity <= 0) return empty
  const { rateLimit } = model
  const rate = rateLimit === undefined ? UNLIMITED : yield* Rates.readAllowance(jobScope, rateLimit)
  if (rate.jobs === 0) return { ...empty, nextDueAt: rate.nextAt }
  const startOffset = runtime.claimSpread === 0 ? 0 : yield* Random.nextIntBetween(0, runtime.claimSpread)
  const scan = new ClaimScan(jobScope, runtime, request.isBusy === true, reserved, startOffset)
  if (request.suspect !== undefined) {
    const { id, pendingKey } = request.suspect
    if (!runtime.reservations.has(Bytes.toText(pendingKey))) yield* reserveAndClaim(scan, pendingKey, id)
    yield* recordClaims(scan)
    return { ...empty, jobs: scan.jobs, rows: scan.rows, hasMore: true, isIsolated: scan.isIsolated }
  }
  const isFixed = request.maxScheduledTime !== undefined
  const cursor = new PendingCursor(jobScope, request.maxScheduledTime ?? tx.timeMillis, isFixed)
  const isFull = yield* scanQueue(scan, Math.min(capacity, rate.jobs), cursor)
  const hasMore = isFull && scan.skipped < MAX_SKIPPED
  // a fixed limit does not move with the clock: what lies beyond it never becomes due
  const nextDueAt = isFixed ? NEVER : cursor.nextDueAt
  const { isIsolated, jobs, rows, suspect } = scan
  yield* recordClaims(scan)
  return { ...empty, jobs, rows, nextDueAt, hasMore, suspect, isIsolated }
})

/** Counts the runs that begin, also for the rates, and clears what those count no more. */
const recordClaims = Effect.fnUntraced(function*({ jobs, jobScope, rateLogWrites }: ClaimScan) {
  const { rateLimit, rateLimitPerConcurrencyKey } = jobScope.model
  yield* countOnCommit(jobScope.tx, jobScope.model.type, "claimed", jobs.length)
  if (rateLimit !== undefined && jobs.length > 0) yield* Rates.recordStarts(jobScope, rateLimit, jobs.length)
  if (rateLimitPerConcurrencyKey !== undefined) yield* Rates.clearExpiredLogs(jobScope, rateLimitPerConcurrencyKey, rateLogWrites)
})

/** Gives claims back. Who left one alone that was not taken is told to look again. */
export const clearReservations = (runtime: JobTypeRuntime, reserved: Array<string>, wereClaimed: boolean): void => {
  if (reserved.length === 0) return
  for (const mapKey of reserved) runtime.reservations.delete(mapKey)
  reserved.length = 0
  if (!wereClaimed) runtime.pendingWatch.wakeAll()
}

/** Runs a transaction that takes jobs, besides what else `body` does in it. */
export const transactClaim = <A>(
  runtime: JobTypeRuntime,
  body: (tx: Attempt, reserved: Array<string>) => Effect.Effect<A>,
  onPreCommitted: (value: A) => void
): Effect.Effect<A, BackendError> =>
  Effect.suspend(() => {
    const reserved: Array<string> = []
    let wasRetried = false
    const run = Effect.flatMap(CurrentAttempt, (tx) => {
      clearReservations(runtime, reserved, true)
      return body(tx, reserved)
    })
    return Effect.onExit(
      transact(runtime.tenant, run, {
        onPreCommitted,
        onRetry: (error) => {
          if (error.reason._tag !== "Conflict") return
          wasRetried = true
          runtime.recordConflict()
        }
      }),
      (exit) =>
        Effect.sync(() => {
          clearReservations(runtime, reserved, exit._tag === "Success")
          if (exit._tag === "Success" && !wasRetried) runtime.recordUncontendedClaim()
        })
    )
  })

/** Waits until a look can find what the last one did not (5). */
export const awaitClaimable = (runtime: JobTypeRuntime, { nextDueAt, observed }: ClaimResult): Effect.Effect<void> =>
  nextDueAt === NEVER
    ? runtime.pendingWatch.awaitChange(observed)
    : Effect.raceFirst(runtime.pendingWatch.awaitChange(observed), sleepUntil(nextDueAt))

/** One look for one job. A job that was taken for a caller who is gone meanwhile is handed back. */
const claimOne = (
  runtime: JobTypeRuntime,
  model: JobTypeModel,
  maxScheduledTime: number | undefined
): Effect.Effect<ClaimResult, BackendError> =>
  Effect.suspend(() => {
    let jobs: ReadonlyArray<Job<any>> = []
    return Effect.onInterrupt(
      transactClaim(
        runtime,
        (tx, reserved) => claimJobs(runtime, model, tx, { limit: 1, maxScheduledTime }, reserved),
        (value) => {
          jobs = value.jobs
        }
      ),
      () => Effect.forEach(jobs, (job) => Effect.ignore(transact(runtime.tenant, release(model, job))))
    )
  })

/** Takes one job, waiting for one until the time limit is over; a look that began is not cut short by it. */
const acceptOne = Effect.fnUntraced(function*(
  runtime: JobTypeRuntime,
  model: JobTypeModel,
  maxScheduledTime: number | undefined,
  timeoutMillis: number
): Effect.fn.Return<Option.Option<Job<any>>, BackendError> {
  const deadline = (yield* monotonicTimeMillis) + timeoutMillis
  for (;;) {
    const result = yield* claimOne(runtime, model, maxScheduledTime)
    if (result.jobs.length > 0) return Option.some(result.jobs[0]!)
    const remaining = deadline - (yield* monotonicTimeMillis)
    if (remaining <= 0) return Option.none()
    if (result.hasMore) continue
    const claimable = awaitClaimable(runtime, result)
    yield* remaining === Infinity ? claimable : Effect.timeoutOption(claimable, remaining)
  }
})

interface AcceptOptions {
  readonly maxScheduledTime?: DateTime.DateTime.Input | undefined
  readonly timeout?: Duration.Input | undefined
}

export const accept = (
  model: JobTypeModel,
  input: AcceptOptions | undefined
): Effect.Effect<Option.Option<Job<any>>, InvalidOption | BackendError, Tenant> =>
  Effect.scoped(acceptScoped(model, input))

const acceptScoped = Effect.fnUntraced(function*(
  model: JobTypeModel,
  input: AcceptOptions | undefined
): Effect.fn.Return<Option.Option<Job<any>>, InvalidOption | BackendError, Tenant | Scope.Scope> {
  const runtime = yield* acquireTypeRuntime(model)
  const options = yield* requireOptions(model, input)
  const maxScheduledTime = yield* parseTimeOption(model, "maxScheduledTime", options.maxScheduledTime)
  const timeoutMillis = yield* parseWaitTimeout(model, options.timeout)
  runtime.setDefaultModel(model)
  yield* startMaintenance(runtime)
  return yield* acceptOne(runtime, model, maxScheduledTime, timeoutMillis)
})
