/**
 * The maintenance loop of a job type. The jobs of a crashed worker would stay running forever, so this loop, the
 * rescuer, returns jobs with expired leases to pending or marks them dead. It also starts the cleaners, which remove
 * ended jobs and unused rows. It does not wait for them, because they can have a backlog of hours.
 *
 * A worker lists its running jobs in _lease records_. Each renewal replaces a record's _heartbeat key_ with one that
 * sorts after all others, because its only column, `key[0]`, is the commit's versionstamp (`stamp`). The rescuer notes
 * the newest heartbeat key, and the time on its own clock, as a _checkpoint_. One lease timeout later, every key up to
 * that one which still exists belongs to a lease that was not renewed.
 *
 * The rescuer must not mistake an outage for a crash: the store is down for a minute, no worker can renew its lease,
 * and on its return every running job would be started a second time. Invariant 6 prevents that.
 *
 * Owner: one fiber per job type and tenant layer, in the tenant's scope. Workers, `accept` and subscriptions start it.
 *
 * 1. Clocks of different processes are never compared: a checkpoint has the local monotonic time. A lease owner that
 *    has sent no heartbeat since the stored timeout changed may not know the new timeout. The rescuer allows such an
 *    owner `TIMEOUT_PROPAGATION_MILLIS` to learn it, counted from when the rescuer saw the change. Only then does the
 *    new timeout start to run for that lease.
 * 2. Each batch is bounded in jobs and bytes. A failed batch is retried with a smaller size, and batches grow again
 *    while they succeed. A checkpoint is dropped only after a batch finds no more heartbeat keys up to it. Unreadable
 *    rows are skipped.
 * 3. A batch reads each lease record and the rows of its jobs, so it conflicts with a heartbeat that commits first. The
 *    owner that sent the heartbeat keeps its lease.
 * 4. The loop ends when this process no longer uses the type, no job is running, and no job awaits removal under an
 *    explicitly configured retention.
 * 5. Each iteration also checks for ended jobs whose dependents have not all been updated, and starts the background
 *    resolver if it finds any (`storage/dependents.ts`).
 * 6. The checkpoints are dropped after a failure of the store, during which owners could not renew their leases, and
 *    after the store may have lost commits, as in a failover, which can bring replaced heartbeat keys back. If the
 *    store refuses a batch, they are dropped only when it accepts writes again.
 * 7. A short-lived process exits before its checkpoint is a lease timeout old. `runUntilIdle` therefore stores one,
 *    with a wall-clock time, for its next call in any process. Only this compares the clocks of two processes, and the
 *    loop never reads that row.
 */
import * as Clock from "effect/Clock"
import * as Effect from "effect/Effect"
import * as Random from "effect/Random"
import type { BackendError } from "../../../BackendError.ts"
import * as Tuple from "../../../Tuple.ts"
import { retryUntilSuccess } from "../../base/background/backgroundLoop.ts"
import * as Bytes from "../../base/encoding/bytes.ts"
import * as Counters from "../../base/encoding/counters.ts"
import { keyAfter } from "../../base/encoding/singleKey.ts"
import { MAX_CLOCK_SKEW_MILLIS } from "../../base/recurrence/missed.ts"
import { allReads } from "../../base/runtime/eager.ts"
import { ChangeTimer, monotonicTimeMillis, sleepUntil } from "../../base/time/clock.ts"
import { MAX_COUNTED_INTERVALS } from "../../base/time/silence.ts"
import { NOW } from "../../store/tenant/idleChecks.ts"
import type { Attempt } from "../../store/transaction/attempt/attempt.ts"
import { withAttempt } from "../../store/transaction/attempt/service.ts"
import { runTransaction, transactReportingFailures } from "../../store/transaction/retries/retryLoop.ts"
import { elementToMapKey, type JobScope, type JobTypeModel, loopOptions, sameElement } from "../definition/model.ts"
import type { BatchBudget } from "../storage/batchLimits.ts"
import { hasUnresolvedOutcomes, startResolver } from "../storage/dependents.ts"
import { coversRun, Heartbeats, type LeaseName, leaseRecords, Leases } from "../storage/leaseRecords.ts"
import { lookAheadOfJobs } from "../storage/lookAheadOfJobs.ts"
import type { StoredJobRow } from "../storage/row.ts"
import * as Settings from "../storage/settings.ts"
import { expire, readForFailure } from "../storage/stateMachine.ts"
import { cleanCancelled, nextCancelledCleaning } from "./cancelledJobs.ts"
import { clean, ENDED_STATES, nextRemovalTime } from "./cleaner.ts"
import { cleanKeys, readKeyWork } from "./keyCleaner.ts"
import { processEntries, sweep, type SweepBatch } from "./sweep.ts"
import { type JobTypeRuntime, retainTypeRuntime } from "./typeRuntime.ts"

/** With four checkpoints per lease timeout, a crashed owner is detected within about 1.5 timeouts. */
const CHECKPOINTS_PER_TIMEOUT = 4

/**
 * Time within which every live process learns of a change of the lease timeout, in milliseconds. A watch notifies the
 * processes promptly, so this time only has to allow for a busy process that reacts late.
 */
const TIMEOUT_PROPAGATION_MILLIS = 3_000

/**
 * Delay between a job change and the iteration that it triggers, in milliseconds. It applies only while this process
 * does not use the type.
 */
const UNUSED_DEBOUNCE_MILLIS = 50

/** Maximum number of checkpoints. Checkpoints accumulate when the lease timeout is increased. */
const MAX_CHECKPOINTS = 1_000

interface Checkpoint {
  readonly stamp: Uint8Array
  /** The monotonic time at which the heartbeat key was seen, plus the stalls of this process since then. */
  seenAtMillis: number
}

/** The state that is carried between iterations. */
interface RescuerState {
  readonly checkpoints: Array<Checkpoint>
  /** Tracks the versionstamp of the last timeout change. */
  readonly timeoutChange: ChangeTimer
  /**
   * The store's epoch when the checkpoints were recorded. It changes when the store may have lost commits. It is
   * `undefined` after a failure of the store.
   */
  epoch: number | undefined
  /**
   * The monotonic time by which the next iteration should run. Any time beyond it counts as a stall of this process.
   */
  stallBeginsAtMillis: number
}

/** Returns whether the oldest heartbeat precedes the timeout change. */
const hasHeartbeatBefore = (
  { keys, tx }: Omit<JobScope, "model">,
  timeoutChangeStamp: Uint8Array
): Effect.Effect<boolean> =>
  Effect.map(
    Heartbeats.of(keys).range(tx, { limit: 1, snapshot: true }),
    ([oldest]) => oldest !== undefined && Tuple.compareBytes(oldest.key![0], timeoutChangeStamp) < 0
  )

/**
 * Reads what one iteration needs. It includes two watched keys, so that the wait after the iteration misses no change:
 * "changed" follows every change of a job, and "revoked" a revoked lease or a new lease timeout.
 */
const readStatus = (runtime: JobTypeRuntime, model: JobTypeModel) => {
  const { keys } = runtime
  const [observeChanged, observeRevoked] = [runtime.changedWatch.beginRead(), runtime.revokedWatch.beginRead()]
  return withAttempt(Effect.fnUntraced(function*(tx: Attempt) {
    const [observedChanged, observedRevoked, settings, changeStamp, [newest], hasUnresolved, keyWork, ...removals] =
      yield* allReads([
        observeChanged(tx),
        observeRevoked(tx),
        Settings.read({ model, tx, keys }),
        Settings.TimeoutChange.of(keys).get(tx, [], "snapshot"),
        Heartbeats.of(keys).range(tx, { limit: 1, reverse: true, snapshot: true }),
        hasUnresolvedOutcomes({ tx, keys }),
        readKeyWork({ tx, keys }),
        nextCancelledCleaning({ model, tx, keys }),
        ...ENDED_STATES.map((state) => nextRemovalTime(tx, keys, model, state))
      ])
    return {
      epoch: tx.epoch,
      observedChanged,
      observedRevoked,
      leaseTimeoutMillis: settings.leaseTimeoutMillis,
      hasUnresolved,
      /** Which unused counters, rate logs and pauses `cleanKeys` may have to delete (`keyCleaner.ts`). */
      keyWork,
      /** The versionstamp of the newest heartbeat key, or `undefined` if no job is running. */
      newestStamp: newest?.key![0].slice(),
      /** The versionstamp of the last timeout change, unless every running job has had a heartbeat since then. */
      timeoutChangeStamp: changeStamp && (yield* hasHeartbeatBefore({ tx, keys }, changeStamp))
        ? changeStamp
        : undefined,
      nextRemovalAt: Math.min(...removals)
    }
  }))
}

/**
 * Returns the first `count` jobs of the lease records whose heartbeats are not after `upTo`, each with its heartbeat
 * key. It clears the heartbeat keys to which no lease record refers.
 */
const readExpired = Effect.fnUntraced(function*({ keys, tx }: JobScope, upTo: Uint8Array, count: number) {
  const heartbeats = Heartbeats.of(keys)
  const rows = yield* heartbeats.range(tx, {
    end: keyAfter(heartbeats.pack([upTo])),
    limit: count,
    snapshot: true
  })
  yield* tx.prefetch(() => rows.flatMap(({ value }) => value ? [Leases.of(keys).pack(value)] : []))
  const entries: Array<{ readonly key: Uint8Array; readonly id: Tuple.Element | undefined }> = []
  let hasCleared = false
  for (const { key, rawKey, value: name } of rows) {
    if (entries.length >= count) break
    const record = name && (yield* leaseRecords(tx).load(keys, name)).stored
    if (record !== undefined && Tuple.equalsBytes(record.stamp, key![0])) {
      entries.push(...record.jobIds.map((id) => ({ key: rawKey, id })))
    } else if (name === undefined) entries.push({ key: rawKey, id: undefined })
    else {
      tx.clear(rawKey)
      hasCleared = true
    }
  }
  const names = new Map<Uint8Array, LeaseName | undefined>(rows.map(({ rawKey, value }) => [rawKey, value]))
  return { entries: entries.slice(0, count), names, hasCleared }
})

/**
 * Returns the transaction that expires one batch of the leases whose last heartbeat is not after the stamp `upTo`. A
 * batch passes over the first `skip` jobs, which earlier batches could not read.
 */
const rescueBatch = (runtime: JobTypeRuntime, state: Pick<RescuerState, "epoch">, upTo: Uint8Array): SweepBatch =>
  Effect.fnUntraced(function*(jobScope, limit, skip) {
    const { keys, tx } = jobScope
    if (tx.epoch !== state.epoch) {
      // The write changes nothing. It makes the batch fail until the store accepts writes.
      tx.add(keys.revokedWatchKey, Counters.encode(0))
      return undefined
    }
    const { entries, hasCleared, names } = yield* readExpired(jobScope, upTo, skip + limit)
    const expireOne = Effect.fnUntraced(
      function*(id: Tuple.Element, row: StoredJobRow | undefined, entry: Uint8Array, budget: BatchBudget) {
        const name = names.get(entry)!
        budget.recordData(row?.body.dataBytes ?? 0)
        // A record can still list a job that has since ended, or that is running under another lease.
        if (row !== undefined && coversRun(name, row.token)) yield* expire(jobScope, id, row)
        const { jobIds } = yield* leaseRecords(tx).load(keys, name)
        leaseRecords(tx).keepOnly(keys, name, jobIds.filter((other) => !sameElement(other, id)))
      }
    )
    const ids = entries.slice(skip).flatMap(({ id }) => id === undefined ? [] : [id])
    // Fetch together what `expireOne` will read for each job.
    lookAheadOfJobs(jobScope, ids, (trial, id, row, budget) => {
      budget.recordData(row.body.dataBytes)
      return readForFailure(trial, id, row)
    })
    const cursor = yield* processEntries(runtime, jobScope, entries.slice(skip), skip, expireOne)
    return cursor ?? (hasCleared ? { skip } : undefined)
  })

/**
 * Returns the stored checkpoint (invariant 7) and its expiry, or `undefined` if no job is running. It is replaced if it
 * covers no running job, if the lease timeout has changed since, if its time is in the future, or if its jobs have just
 * been rescued (`rescuedStamp`).
 */
const updateCheckpoint = Effect.fnUntraced(function*(jobScope: JobScope, rescuedStamp: Uint8Array | undefined) {
  const { keys, tx } = jobScope
  const [heartbeats, checkpoints] = [Heartbeats.of(keys), Settings.StoredCheckpoint.of(keys)]
  const [stored, [oldest], [newest], change = new Uint8Array(), { leaseTimeoutMillis }] = yield* allReads([
    checkpoints.read(tx, []),
    heartbeats.range(tx, { limit: 1, snapshot: true }),
    heartbeats.range(tx, { limit: 1, reverse: true, snapshot: true }),
    Settings.TimeoutChange.of(keys).get(tx, [], "snapshot"),
    Settings.read(jobScope)
  ])
  if (oldest === undefined) {
    if (stored) checkpoints.clear(tx, [])
    return
  }
  const notBeforeChange = (stamp: Uint8Array) => Tuple.compareBytes(stamp, change) < 0 ? change : stamp
  const isUsable = ({ seenAtMillis, stamp }: Checkpoint): boolean => {
    const coversOldest = Tuple.compareBytes(stamp, notBeforeChange(oldest.key![0])) >= 0
    const isInFuture = seenAtMillis > tx.timeMillis + MAX_CLOCK_SKEW_MILLIS
    const wasRescued = rescuedStamp !== undefined && Tuple.equalsBytes(rescuedStamp, stamp)
    return coversOldest && !isInFuture && !wasRescued
  }
  let checkpoint = stored?.value
  if (checkpoint === undefined || !isUsable(checkpoint)) {
    checkpoint = { stamp: notBeforeChange(newest!.key![0]).slice(), seenAtMillis: tx.timeMillis }
    checkpoints.set(tx, [], checkpoint)
  }
  const propagationMillis = Tuple.compareBytes(oldest.key![0], change) < 0 ? TIMEOUT_PROPAGATION_MILLIS : 0
  const expiryMillis = checkpoint.seenAtMillis + propagationMillis + leaseTimeoutMillis
  return { stamp: checkpoint.stamp, epoch: tx.epoch, expiryMillis, isExpired: expiryMillis <= tx.timeMillis }
})

const JOB_CLEANER = "the cleaner"

const taskKey = ({ type }: JobTypeRuntime, name: string): string => `${name} ${elementToMapKey(type)}`

/** Does the loop's due work for `runUntilIdle`, and returns the time at which the next lease expires. */
export const maintainOnce = Effect.fnUntraced(function*(runtime: JobTypeRuntime, model: JobTypeModel) {
  const { keys, tenant } = runtime
  const update = (rescuedStamp?: Uint8Array) =>
    runTransaction(tenant, (tx) =>
      allReads([
        updateCheckpoint({ model, tx, keys }, rescuedStamp),
        readKeyWork({ tx, keys }),
        Effect.map(nextCancelledCleaning({ model, tx, keys }), (millis) => millis < tx.timeMillis),
        ...ENDED_STATES.map((state) =>
          Effect.map(nextRemovalTime(tx, keys, model, state), (millis) => millis < tx.timeMillis)
        )
      ]))
  const [checkpoint, keyWork, hasCancelledWork, ...hasExpired] = yield* update()
  if (checkpoint?.isExpired) {
    yield* sweep(runtime, model, rescueBatch(runtime, checkpoint, checkpoint.stamp))
    return yield* Effect.as(update(checkpoint.stamp), NOW)
  }
  yield* cleanKeys(runtime, model, keyWork, yield* Clock.currentTimeMillis)
  for (const state of ENDED_STATES.filter((_, index) => hasExpired[index])) {
    yield* clean(runtime, model, state)
  }
  if (hasCancelledWork) yield* cleanCancelled(tenant, model)
  // The cleaner in the background may have taken some of the jobs.
  return tenant.tasks.isRunning(taskKey(runtime, JOB_CLEANER)) ? NOW : checkpoint?.expiryMillis ?? Infinity
})

/** Runs a cleaner in the background. If it is already running, it runs once more afterwards. */
const startCleaner = (runtime: JobTypeRuntime, name: string, work: Effect.Effect<unknown, BackendError>) =>
  runtime.tenant.tasks.request(
    taskKey(runtime, name),
    retryUntilSuccess(loopOptions(runtime.type, name), runtime.tenant.gate.whenOpen(work))
  )

/** Runs one iteration and then waits until the next is due. Returns whether the loop is still needed. */
const runIteration = Effect.fnUntraced(function*(
  runtime: JobTypeRuntime,
  state: RescuerState
): Effect.fn.Return<boolean, BackendError> {
  const stayedUnused = runtime.trackUsage()
  // The model holds the type's options, which change when a worker of another definition starts. The whole iteration
  // uses the same ones.
  const model = runtime.activeModel
  const { tenant } = runtime
  const onStoreFailure = () => {
    state.epoch = undefined
  }
  const status = yield* transactReportingFailures(tenant, readStatus(runtime, model), onStoreFailure)
  const { leaseTimeoutMillis, newestStamp, nextRemovalAt, observedChanged, observedRevoked, timeoutChangeStamp } =
    status
  if (status.hasUnresolved) startResolver(runtime.tenant, runtime.type, yield* Effect.context<never>())
  const { checkpoints } = state
  if (status.epoch !== state.epoch) checkpoints.length = 0
  state.epoch = status.epoch
  const monotonicNow = yield* monotonicTimeMillis
  const now = yield* Clock.currentTimeMillis
  // While this process was stalled, its own workers could not renew their leases.
  for (const checkpoint of checkpoints) checkpoint.seenAtMillis += Math.max(0, monotonicNow - state.stallBeginsAtMillis)
  state.stallBeginsAtMillis = monotonicNow + MAX_COUNTED_INTERVALS * leaseTimeoutMillis / CHECKPOINTS_PER_TIMEOUT
  const latest = checkpoints.at(-1)
  if (newestStamp !== undefined && (latest === undefined || Tuple.compareBytes(newestStamp, latest.stamp) > 0)) {
    if (checkpoints.length < MAX_CHECKPOINTS) checkpoints.push({ stamp: newestStamp, seenAtMillis: monotonicNow })
  }
  const propagatedAtMillis = propagationDeadline(state, timeoutChangeStamp, monotonicNow)
  const expiresAt = ({ seenAtMillis }: Checkpoint) => Math.max(seenAtMillis, propagatedAtMillis) + leaseTimeoutMillis
  let expiredCount = 0
  while (expiredCount < checkpoints.length && expiresAt(checkpoints[expiredCount]!) <= monotonicNow) expiredCount++
  if (expiredCount > 0) {
    yield* sweep(runtime, model, rescueBatch(runtime, state, checkpoints[expiredCount - 1]!.stamp), onStoreFailure)
    checkpoints.splice(0, expiredCount)
  }
  if (nextRemovalAt <= now) {
    const cleanState = (ended: "finished" | "dead") => clean(runtime, runtime.activeModel, ended, onStoreFailure)
    const cancelled = Effect.suspend(() => cleanCancelled(tenant, runtime.activeModel))
    yield* startCleaner(runtime, JOB_CLEANER, Effect.andThen(cancelled, Effect.forEach(ENDED_STATES, cleanState)))
  }
  yield* startCleaner(runtime, "the cleaner of concurrency keys", cleanKeys(runtime, model, status.keyWork, now))
  const nextCleaningAt = Math.min(nextRemovalAt, status.keyWork.nextExpiryAt)
  // No job is running, so no lease can expire until a job changes.
  if (newestStamp === undefined && nextCleaningAt > now) {
    checkpoints.length = 0
    if (!runtime.isUsed && (nextRemovalAt === Infinity || !model.hasExplicitRetention)) {
      return !stayedUnused()
    }
    const change = Effect.raceAllFirst([
      runtime.changedWatch.awaitChange(observedChanged),
      runtime.awaitModelChange(model),
      runtime.awaitLastUserGone
    ])
    yield* nextCleaningAt === Infinity ? change : Effect.raceFirst(change, sleepUntil(nextCleaningAt))
  }
  // The loops of several processes do the same work. With jitter, the later one usually finds nothing to do.
  const interval = (yield* Random.nextBetween(0.8, 1)) * leaseTimeoutMillis / CHECKPOINTS_PER_TIMEOUT
  const oldest = checkpoints[0]
  const delay = oldest === undefined ? interval : Math.min(interval, Math.max(0, expiresAt(oldest) - monotonicNow))
  // Wake up when the lease timeout changes. Such a change notifies both "revoked" and "changed", so either watch is
  // sufficient.
  const notification = runtime.isUsed
    ? runtime.revokedWatch.awaitChange(observedRevoked)
    : Effect.delay(runtime.changedWatch.awaitChange(observedChanged), UNUSED_DEBOUNCE_MILLIS)
  yield* Effect.raceAllFirst([Effect.sleep(Math.ceil(delay)), runtime.awaitModelChange(model), notification])
  return true
})

/**
 * Returns the time by which all live lease owners know of the last timeout change, or `-Infinity` if they
 * already do.
 */
const propagationDeadline = (state: RescuerState, stamp: Uint8Array | undefined, monotonicNow: number): number =>
  stamp === undefined
    ? -Infinity
    : state.timeoutChange.unchangedSince(Bytes.toLatin1(stamp), monotonicNow) + TIMEOUT_PROPAGATION_MILLIS

/** Starts a type's maintenance loop unless it is already running. The loop retains the runtime. */
export const startMaintenance = (runtime: JobTypeRuntime): Effect.Effect<void> => {
  const { tenant, type } = runtime
  const state: RescuerState = {
    checkpoints: [],
    timeoutChange: new ChangeTimer(),
    epoch: undefined,
    stallBeginsAtMillis: Infinity
  }
  const step = retryUntilSuccess(
    loopOptions(type, "the maintenance loop"),
    tenant.gate.whenOpen(runIteration(runtime, state))
  )
  const loop = Effect.repeat(step, { while: (isNeeded) => isNeeded || runtime.isUsed })
  const run = Effect.scoped(Effect.andThen(retainTypeRuntime(tenant, runtime.activeModel), loop))
  // A runtime without users may be disposed once the loop has ended, so an earlier request does not repeat the loop.
  return tenant.tasks.request(runtime, Effect.suspend(() => runtime.isUsed ? run : Effect.void))
}
