/**
 * Claims due jobs of one type: it makes them running, and leases them to a worker or to the caller of `accept`. It
 * reads whether the type is paused and how many jobs its limits allow, lets a scan (`scan.ts`) start that many, and
 * tells the caller what to wait for before it tries again.
 *
 * Each concurrency key has its own queue, and there can be too many to read. A claim therefore reads only the queues
 * that have a _ready marker_, a row that says that they may have a due job. A key whose jobs are delayed, or that is at
 * a limit, loses its marker, and a later claim restores the marker when the time has come (`storage/readyKeys.ts`).
 *
 * Owner: the calling fiber owns its transaction and its reservations, and clears the reservations on every exit path.
 *
 * 1. Two claims of one job conflict. A claim therefore _reserves_ its candidates in memory, and the other fibers of the
 *    process skip them. After a conflict with another process, a claim starts at a random concurrency key, and at a
 *    random place near the head of each queue, so that the processes choose different jobs.
 * 2. A caller that finds no job does not poll. It waits for a change of the key that producers write (`pendingWatch`).
 *    It has read that key together with the queues, so it misses no job that commits just before the wait begins. The
 *    wait also ends when the wall clock reaches the next due time, even if the clock is adjusted. At `maxRunning`, the
 *    caller waits for `changedWatch` instead, which changes whenever a job stops running, even in a process that does
 *    not know the limit.
 * 3. One claim restores a limited number of ready markers. If more are due (`hasDueReadyMarkers`), further claims
 *    restore them even while the worker has no room for a job. Otherwise, a key's delayed job would go unseen until
 *    enough jobs of other keys had ended to trigger those claims.
 */
import * as Effect from "effect/Effect"
import * as Random from "effect/Random"
import type { BackendError } from "../../../BackendError.ts"
import * as Counters from "../../base/encoding/counters.ts"
import { keyAfter, singleKeyRange } from "../../base/encoding/singleKey.ts"
import { allReads } from "../../base/runtime/eager.ts"
import { sleepUntil } from "../../base/time/clock.ts"
import type { Attempt } from "../../store/transaction/attempt/attempt.ts"
import { CurrentAttempt } from "../../store/transaction/attempt/service.ts"
import type { RangeRead } from "../../store/transaction/cache/reads.ts"
import { transact } from "../../store/transaction/retries/retryLoop.ts"
import type { ObservedValue, SharedWatch } from "../../store/watches/sharedWatch.ts"
import type { JobScope, JobTypeModel } from "../definition/model.ts"
import type { JobTypeRuntime } from "../maintenance/typeRuntime.ts"
import { countRunning } from "../storage/counts.ts"
import { countOnCommit } from "../storage/metrics.ts"
import { RateLog } from "../storage/rateLimits.ts"
import * as ReadyKeys from "../storage/readyKeys.ts"
import * as Settings from "../storage/settings.ts"
import { firstReads } from "./queueCursor.ts"
import { QueueVisit } from "./queueVisit.ts"
import { type ClaimAttempt, type ClaimedJob, type ClaimRequest, firstPageRows, Scan } from "./scan.ts"
import { VISITS } from "./selection.ts"

export interface ClaimResult {
  readonly jobs: ReadonlyArray<ClaimedJob>
  /** The watch that announces more work, and its value at the time of the scan. */
  readonly watch: SharedWatch
  readonly observed: ObservedValue
  /** The time at which the next job can become claimable without a notification, or `Infinity` if none is known. */
  readonly nextDueAt: number
  /** Whether the scan stopped at a limit, so that more jobs may be claimable immediately. */
  readonly hasMore: boolean
  /** Whether the type or any concurrency key may have a limit, even a key that this scan has not visited. */
  readonly mayBeLimited: boolean
  /** Whether the scan stopped at a job that must not be claimed before a handler is free to run it. */
  readonly needsFreeHandler: boolean
  /** A count that grows when other processes claim jobs. It is `undefined` without `countsRemoteClaims`. */
  readonly remoteClaims: number | undefined
  /** The type's current lease timeout. */
  readonly leaseTimeoutMillis: number
  readonly isPaused: boolean
}

/** What a caller keeps of a scan in order to wait for more jobs. */
export type ScanEnd = Pick<ClaimResult, "nextDueAt" | "observed" | "watch">

/**
 * Returns whether to read the counter of all claimed jobs. It shows whether other processes claim too, and so whether a
 * recent conflict (`hasLost`) was with another worker or only with a producer.
 */
const needsClaimedCount = ({ claims }: JobTypeRuntime, request: ClaimRequest): boolean =>
  request.countsRemoteClaims === true || claims.hasLost || claims.remoteClaims === undefined

/**
 * Returns the ranges that a claim reads first: the jobs without a concurrency key (those added without a delay, and the
 * scheduled ones), the first ready markers, and the markers after `recentPositions`, where the previous claim stopped.
 */
const firstQueueReads = (runtime: JobTypeRuntime, limit: number): ReadonlyArray<RangeRead> => {
  const { claims: { recentPositions }, keys } = runtime
  const [immediate, scheduled] = firstReads(keys, undefined, firstPageRows(runtime, limit))
  const readyMarkers = ReadyKeys.firstRowsRead(keys, 2 * VISITS)
  // The ready markers directly precede the immediate jobs, so a type without concurrency keys learns that it has none
  // without a further read.
  if (recentPositions.length === 0) return [{ ...immediate!, begin: readyMarkers.begin }, scheduled!]
  const afterPosition = (position: Uint8Array) => ({ ...readyMarkers, begin: keyAfter(position), limit: VISITS + 1 })
  return [immediate!, scheduled!, readyMarkers, ...recentPositions.map(afterPosition)]
}

/**
 * Fetches what a claim usually reads first. A caller whose transaction has other reads before the claim saves a round trip by
 * running this beside them.
 */
export const prefetchClaim = (
  jobScope: JobScope,
  runtime: JobTypeRuntime,
  request: ClaimRequest
): Effect.Effect<void> =>
  jobScope.tx.prefetch(() => {
    const { keys, tx } = jobScope
    const watchKeys = tx.keyspace.backend.signals === undefined ? [keys.pendingWatchKey] : []
    const claimedCountKeys = needsClaimedCount(runtime, request) ? [keys.transition("pending", "running")] : []
    const queueReads = request.limit === 0 ? [] : firstQueueReads(runtime, request.limit)
    return [Settings.keyOf(jobScope), ...watchKeys, ...claimedCountKeys, ...queueReads]
  })

/**
 * Reads the number of running jobs, the key of `changedWatch` and the recent starts, as far as the type's limits need
 * them. The count is a snapshot read: a run that ends meanwhile only makes it too high, which is safe.
 */
const readTypeLimits = (
  jobScope: JobScope,
  runtime: JobTypeRuntime,
  { maxRunning, rateLimit }: Pick<JobTypeModel, "maxRunning" | "rateLimit">
) =>
  allReads([
    maxRunning === Infinity ? Effect.succeed(0) : countRunning(jobScope),
    maxRunning === Infinity ? Effect.undefined : runtime.changedWatch.beginRead(Settings.keyOf(jobScope))(jobScope.tx),
    rateLimit === undefined ? Effect.undefined : RateLog.read(jobScope, rateLimit)
  ])

/**
 * Restores the ready markers whose time has come, and returns the time at which the next one does.
 *
 * A key at a limit has a _hold_, which keeps its ready markers away. A hold is _foreign_ if a version of the
 * application with other limits has made it. Ending such a hold wakes the workers of both versions. If this claim then
 * neither starts the key's job nor holds the key, the other version holds it again, and the two repeat that in a busy
 * loop.
 *
 * So a claim without room for a job ends no foreign hold. Other obstacles, such as undecodable data, show only in the
 * scan. A process that has ended foreign holds therefore waits before it ends more, unless it has started a job since.
 */
const restoreReadyMarkers = (
  jobScope: JobScope,
  { claims }: JobTypeRuntime,
  request: ClaimRequest,
  hasRoom: boolean
) => {
  const { onCommit, timeMillis } = jobScope.tx
  // A clock that has been set back must not lengthen the wait.
  const endedMillis = claims.foreignHoldsEndedMillis <= timeMillis ? claims.foreignHoldsEndedMillis : -Infinity
  const mayEndForeignAtMillis = hasRoom ? endedMillis + ReadyKeys.FOREIGN_HOLDS_DELAY_MILLIS : Infinity
  return Effect.map(
    ReadyKeys.restoreDueReadyMarkers(
      jobScope,
      request.maxScheduledTime ?? -Infinity,
      request.limit,
      mayEndForeignAtMillis
    ),
    ({ hasEndedForeign, nextMillis }) => {
      claims.hasDueReadyMarkers = nextMillis <= timeMillis
      if (hasEndedForeign) onCommit.push(() => claims.foreignHoldsEndedMillis = timeMillis)
      return nextMillis
    }
  )
}

/** Claims jobs within a transaction of `transactClaim`. */
export const claimJobs = Effect.fnUntraced(function*(
  runtime: JobTypeRuntime,
  model: JobTypeModel,
  tx: Attempt,
  request: ClaimRequest,
  attempt: ClaimAttempt
): Effect.fn.Return<ClaimResult> {
  const { claims, keys } = runtime
  const jobScope: JobScope = { model, tx, keys }
  const unkeyed = new QueueVisit(jobScope, undefined, request.maxScheduledTime)
  const pageRows = firstPageRows(runtime, request.limit)
  // This precedes all reads, because only the wake-ups after it can end the caller's wait.
  const readPendingWatch = runtime.pendingWatch.beginRead(Settings.keyOf(jobScope))
  // These reads only fill the attempt's cache, so that the reads below share one round trip.
  yield* allReads([prefetchClaim(jobScope, runtime, request), readTypeLimits(jobScope, runtime, model)])
  const [settings, observed, isOpen] = yield* allReads([
    Settings.read(jobScope),
    readPendingWatch(tx),
    runtime.tenant.gate.isOpenIn(tx)
  ])
  if (needsClaimedCount(runtime, request)) {
    const total = yield* tx.get(keys.transition("pending", "running"), "snapshot")
    claims.recordTotal(Counters.decode(total))
  }
  const { hasKeyLimits, leaseTimeoutMillis, maxRunning } = settings
  // The gate is closed while the whole tenant has stopped work.
  const isPaused = settings.isPaused || !isOpen
  const mayBeLimited = Settings.mayBeLimited(model, settings, true)
  const noJobs: ClaimResult = {
    jobs: [],
    watch: runtime.pendingWatch,
    observed,
    nextDueAt: Infinity,
    hasMore: false,
    mayBeLimited,
    needsFreeHandler: false,
    remoteClaims: request.countsRemoteClaims ? claims.remoteClaims : undefined,
    leaseTimeoutMillis,
    isPaused
  }
  // Under a limit, no jobs are claimed ahead of a free handler, because they would count towards it without running.
  const wanted = request.limit - (mayBeLimited ? request.prefetched ?? 0 : 0)
  if (isPaused) return noJobs
  const { hasDueReadyMarkers } = claims
  if (wanted <= 0 && !hasDueReadyMarkers) return { ...noJobs, hasMore: request.limit > 0 }
  const [running, observedChange, recentStarts] = yield* readTypeLimits(jobScope, runtime, settings)
  if (hasDueReadyMarkers && (wanted <= 0 || running >= maxRunning)) {
    return yield* Effect.as(restoreReadyMarkers(jobScope, runtime, request, false), { ...noJobs, hasMore: true })
  }
  if (running >= maxRunning) return { ...noJobs, watch: runtime.changedWatch, observed: observedChange! }
  // Two concurrent claims could otherwise both take the last free place.
  if (maxRunning < Infinity) tx.addReadConflict(singleKeyRange(keys.transition("pending", "running")))

  const hasKeys = yield* ReadyKeys.hasKeys(jobScope)
  const [nextReadyMarkerAt] = yield* allReads([
    hasKeys || hasDueReadyMarkers
      ? restoreReadyMarkers(jobScope, runtime, request, recentStarts?.room !== 0)
      : Effect.succeed(Infinity),
    unkeyed.cursor.fill(pageRows)
  ])
  const random = yield* Random.Random
  const scan = new Scan({
    jobScope,
    runtime,
    request,
    attempt,
    random,
    unkeyed,
    typeLog: recentStarts,
    hasKeys,
    hasKeyLimits
  })
  const jobs = yield* scan.run(tx.pageSize(Math.min(wanted, maxRunning - running)))
  if (jobs.length > 0) {
    tx.onCommit.push(() => claims.recordClaim(jobs.length, jobs.at(-1)!.row, attempt.conflicts === 0))
  }
  yield* countOnCommit(tx, model.type, "claimed", jobs.length)
  const nextDueAt = Math.min(scan.nextDueAt, nextReadyMarkerAt)
  const { hasMore, needsFreeHandler } = scan
  return { ...noJobs, jobs, nextDueAt, needsFreeHandler, hasMore: hasMore || nextReadyMarkerAt <= tx.timeMillis }
})

/**
 * Clears the reservations of an attempt. If the reserved jobs were not claimed, also wakes the fibers that wait for a
 * job, because those fibers may have skipped the reserved jobs.
 */
const clearReservations = (runtime: JobTypeRuntime, attempt: ClaimAttempt | undefined, wereClaimed: boolean): void => {
  if (attempt === undefined || attempt.reservedKeys.length === 0) return
  for (const mapKey of attempt.reservedKeys.splice(0)) runtime.claims.reservations.delete(mapKey)
  if (!wereClaimed) runtime.pendingWatch.wakeAll()
}

/** Runs a transaction whose `body` claims jobs. `conflicted` is the previous attempt, if it has had a conflict. */
export const transactClaim = <A>(
  runtime: JobTypeRuntime,
  body: (tx: Attempt, attempt: ClaimAttempt, conflicted: ClaimAttempt | undefined) => Effect.Effect<A>,
  onPreCommitted: (value: A) => void = () => {}
): Effect.Effect<A, BackendError> =>
  Effect.suspend(() => {
    let attempt: ClaimAttempt | undefined
    let conflicted: ClaimAttempt | undefined
    let conflicts = 0
    const run = Effect.flatMap(CurrentAttempt, (tx) => {
      // A retry may claim other jobs or none, so other fibers must look at the reserved jobs again.
      clearReservations(runtime, attempt, false)
      attempt = { conflicts, reservedKeys: [], removals: 0, hasHeld: false }
      return body(tx, attempt, conflicted)
    })
    const onRetry = (error: BackendError) => {
      conflicted = error.reason._tag === "Conflict" ? attempt : undefined
      if (conflicted === undefined) return
      conflicts++
      runtime.claims.hasLost ||= conflicted.reservedKeys.length > 0
      // Removing a ready marker conflicts with adding a job to its queue, so later claims remove fewer markers.
      if (conflicted.removals > 0) runtime.claims.recordLostRemovals()
    }
    return Effect.onExit(
      transact(runtime.tenant, run, { onPreCommitted, onRetry }),
      (exit) => Effect.sync(() => clearReservations(runtime, attempt, exit._tag === "Success"))
    )
  })

/** Waits until another scan could find a job that the last scan did not. */
export const awaitClaimable = ({ nextDueAt, observed, watch }: ScanEnd): Effect.Effect<void> =>
  nextDueAt === Infinity
    ? watch.awaitChange(observed)
    : Effect.raceFirst(watch.awaitChange(observed), sleepUntil(nextDueAt))
