/**
 * The activity monitor: jobs whose holder went silent for the type's timeout are pending again (rule J3); jobs that ended
 * and have stayed for their retention are removed.
 *
 * Owner: one fiber a type and tenant layer, started by whoever processes or watches the type, in the tenant's scope.
 *
 * 1. No two clocks are compared. The monitor notes the newest activity entry and when it has seen it. When the timeout
 *    has passed since, every entry up to the noted one belongs to a holder that was silent for that long: a sign of life
 *    would have moved it. What passes is measured in the time of its own process that nobody can set.
 *    A holder that has shown no sign of life since the stored timeout was changed may not have heard of the change: it has
 *    the new timeout from when the monitor has seen the change, and `HEAR_MILLIS` to hear of it.
 * 2. Notes are made every quarter of the timeout, so that a dead holder is found within about one and a half. While
 *    nothing runs the monitor waits for a change.
 * 3. A pass is bounded in jobs and in bytes; one that fails is repeated, smaller, and later ones grow again while they
 *    succeed. A note is dropped only when a pass finds nothing left of it.
 *    A row that cannot be read is passed over.
 * 4. A pass reads row and `seq` of each job, so that a sign of life that commits meanwhile wins.
 * 5. It ends when nobody uses the type in this process, nothing of it runs, and nothing waits for its removal.
 * 6. What is left to tell of ends is told (kept/telling.ts, 3): a look beside the others, and fibers of its own.
 * 7. Several monitors do the same work in turn: their rhythm has a jitter, and who comes second finds nothing.
 */
import * as Clock from "effect/Clock"
import * as Effect from "effect/Effect"
import * as Exit from "effect/Exit"
import * as Random from "effect/Random"
import type { BackendError } from "../../../BackendError.ts"
import * as Tuple from "../../../Tuple.ts"
import * as Bytes from "../../encoding/bytes.ts"
import * as Ranges from "../../encoding/tuple/ranges.ts"
import { sleepUntil, monotonicTimeMillis } from "../../runtime/clock.ts"
import { logWarning } from "../../telemetry/logging.ts"
import type { Attempt } from "../../transaction/attempt.ts"
import { transact } from "../../transaction/retryLoop.ts"
import { CurrentAttempt } from "../../transaction/service.ts"
import type { ObservedValue } from "../../transaction/sharedWatch.ts"
import { render } from "../definition/errors.ts"
import { type JobKeys, STAMP_BYTES } from "../definition/layout.ts"
import { type JobScope, type JobTypeModel, retryDelay } from "../definition/model.ts"
import { AdaptiveBatchSize, BatchBudget } from "../storage/batchLimits.ts"
import { deferredWrites } from "../storage/deferredWrites.ts"
import { hasUnresolvedOutcomes, startResolver } from "../storage/dependents.ts"
import { prefetchRows, tryLoad } from "../storage/indexes.ts"
import { removeEnded } from "../storage/removal.ts"
import type { StoredJobRow } from "../storage/row.ts"
import * as Settings from "../storage/settings.ts"
import { expire } from "../storage/stateMachine.ts"
import type { JobTypeRuntime } from "./typeRuntime.ts"

/** After a failed pass the next one waits for so long. */
const RETRY_DELAY_MILLIS = 250

const CHECKPOINTS_PER_TIMEOUT = 4

/** Within so long every living process hears of a change of the timeout: by a bell, so this is for busy ones. */
const TIMEOUT_PROPAGATION_MILLIS = 3_000

/** While nobody uses the type but the jobs that run, it looks after a change, but not more often than this. */
const UNUSED_DEBOUNCE_MILLIS = 50

/** Notes of a type whose timeout was made longer pile up to here. */
const MAX_CHECKPOINTS = 1_000

interface Checkpoint {
  readonly stamp: Uint8Array
  /** When it was seen, by the time that passes. */
  readonly seenAtMillis: number
}

/** What a monitor remembers. */
interface RescuerState {
  readonly checkpoints: Array<Checkpoint>
  /** The last change of the timeout, and when it was seen, by the time that passes. */
  timeoutChange: { readonly stamp: Uint8Array; readonly seenAtMillis: number } | undefined
}

interface MaintenanceStatus {
  /** Whose options the whole turn goes by, whoever is followed by its end. */
  readonly model: JobTypeModel
  readonly leaseTimeoutMillis: number
  /** The newest activity entry; `undefined` when nothing runs. */
  readonly newestStamp: Uint8Array | undefined
  /** The last change of the timeout, if somebody holds a job that he showed no sign of life of since. */
  readonly timeoutChangeStamp: Uint8Array | undefined
  /** When the next job that ended has stayed long enough; `Infinity` when there is none. */
  readonly nextRemovalAt: number
  /** Some who wait for jobs that ended have not been told. */
  readonly hasUnresolved: boolean
  readonly observedChanged: ObservedValue
  /** The same of the bell that rings when the timeout is changed. */
  readonly observedRevoked: ObservedValue
}

const fetchStatus = (runtime: JobTypeRuntime): Effect.Effect<MaintenanceStatus, BackendError> =>
  Effect.suspend(() => {
    const observers = [runtime.changedWatch.beginRead(), runtime.revokedWatch.beginRead()] as const
    return transact(runtime.tenant, Effect.flatMap(CurrentAttempt, (tx) => readStatus(tx, runtime, observers)))
  })

/** Whether the longest silent holder was heard of last before the timeout was changed. */
const hasHeartbeatBefore = ({ keys, tx }: Omit<JobScope, "model">, timeoutChangeStamp: Uint8Array): Effect.Effect<boolean> =>
  Effect.map(
    tx.getRange(keys.heartbeats, Ranges.endOf(keys.heartbeats), { limit: 1, snapshot: true }),
    ([oldest]) => oldest !== undefined && Tuple.compareBytes(oldest.key.subarray(keys.heartbeats.length), timeoutChangeStamp) < 0
  )

const ENDED_STATES = ["finished", "dead"] as const
type EndedState = (typeof ENDED_STATES)[number]

const getRetentionMillis = (model: JobTypeModel, state: EndedState): number =>
  state === "dead" ? model.deadRetentionMillis : model.retentionMillis

/** When the first job that ended so has stayed long enough; `Infinity` when there is none. */
const nextRemovalTime = (tx: Attempt, keys: JobKeys, model: JobTypeModel, state: EndedState): Effect.Effect<number> => {
  const retentionMillis = getRetentionMillis(model, state)
  if (retentionMillis === Infinity) return Effect.succeed(Infinity)
  const range = keys.endedRange(state)
  return Effect.map(
    tx.getRange(range.begin, range.end, { limit: 1, snapshot: true }),
    ([oldest]) => oldest === undefined ? Infinity : keys.endedAt(oldest.key) + retentionMillis
  )
}

const readStatus = Effect.fnUntraced(function*(
  tx: Attempt,
  { activeModel: model, keys }: JobTypeRuntime,
  [observeChanged, observeRevoked]: readonly [(watchValue: Uint8Array | undefined) => ObservedValue, (watchValue: Uint8Array | undefined) => ObservedValue]
): Effect.fn.Return<MaintenanceStatus> {
  const watchValue = yield* tx.get(keys.changedWatchKey, true)
  const revokedValue = yield* tx.get(keys.revokedWatchKey, true)
  const { leaseTimeoutMillis } = yield* Settings.read({ model, tx, keys })
  const timeoutChangeStamp = yield* tx.get(keys.timeoutChanged, true)
  const end = Ranges.endOf(keys.heartbeats)
  const [newest] = yield* tx.getRange(keys.heartbeats, end, { limit: 1, reverse: true, snapshot: true })
  const removals = yield* Effect.forEach(ENDED_STATES, (end) => nextRemovalTime(tx, keys, model, end), { concurrency: 2 })
  return {
    model,
    leaseTimeoutMillis,
    newestStamp: newest?.key.slice(keys.heartbeats.length),
    timeoutChangeStamp: timeoutChangeStamp !== undefined && (yield* hasHeartbeatBefore({ tx, keys }, timeoutChangeStamp)) ? timeoutChangeStamp : undefined,
    nextRemovalAt: Math.min(...removals),
    hasUnresolved: yield* hasUnresolvedOutcomes({ tx, keys }),
    observedChanged: observeChanged(watchValue),
    observedRevoked: observeRevoked(revokedValue)
  }
})

interface SweepProgress {
  /** Rows that are gone from the range. */
  readonly processed: number
  /** Rows that cannot be read, and stay. */
  readonly unreadable: number
}

const NO_PROGRESS: SweepProgress = { processed: 0, unreadable: 0 }

/** A step of a sweep: does its work for at most so many rows of a range, behind `skip` others. */
type SweepBatch = (jobScope: JobScope, limit: number, skip: number) => Effect.Effect<SweepProgress>

/** A row of a range, and the id that it names: `undefined` when it names none. */
interface IndexEntry {
  readonly key: Uint8Array
  readonly id: Tuple.Element | undefined
}

/** Runs `use` on the job of each entry, until the transaction has done its share. */
const processEntries = Effect.fnUntraced(function*(
  runtime: JobTypeRuntime,
  jobScope: JobScope,
  entries: ReadonlyArray<IndexEntry>,
  areRunning: boolean,
  use: (id: Tuple.Element, row: StoredJobRow | undefined, entry: Uint8Array) => Effect.Effect<unknown>
): Effect.fn.Return<SweepProgress> {
  yield* prefetchRows(jobScope, () => entries.flatMap(({ id }) => id === undefined ? [] : [id]), areRunning)
  let processed = 0
  let unreadable = 0
  const budget = new BatchBudget(jobScope.tx)
  for (const { id, key } of entries) {
    const row = id === undefined ? "unreadable" : yield* tryLoad(jobScope, id)
    if (id === undefined || row === "unreadable") {
      if (id !== undefined) yield* runtime.warnUnreadable(id)
      unreadable++
      continue
    }
    yield* use(id, row, key)
    processed++
    budget.recordJob(row?.parents?.count ?? 0)
    if (budget.isExhausted) break
  }
  return { processed, unreadable }
})

const rescueBatch = (runtime: JobTypeRuntime, upTo: Uint8Array): SweepBatch => (jobScope, limit, skip) => {
  const { keys, model, tx } = jobScope
  const end = Bytes.next(keys.heartbeat(upTo))
  const expireOne = (id: Tuple.Element, row: StoredJobRow | undefined, entry: Uint8Array) => {
    const stored = deferredWrites(tx).storedStamp(keys, id)
    const isCurrent = stored !== undefined && Tuple.equalsBytes(stored, entry.subarray(entry.length - STAMP_BYTES))
    if (row?.state !== "running" || !isCurrent) return Effect.sync(() => tx.clear(entry))
    const error = new Error(`job ${render(id)}: its holder gave no sign of life`)
    return Effect.flatMap(
      retryDelay(model, row.attempts, tx.timeMillis, error),
      (delay) => expire(jobScope, id, row, delay !== undefined)
    )
  }
  return Effect.flatMap(tx.getRange(keys.heartbeats, end, { limit: skip + limit, snapshot: true }), (rows) => {
    const entries = rows.slice(skip).map(({ key, value }) => ({ key, id: keys.unpackId(value) }))
    return processEntries(runtime, jobScope, entries, true, expireOne)
  })
}

const cleanBatch = (runtime: JobTypeRuntime, state: EndedState): SweepBatch => (jobScope, limit, skip) => {
  const { keys, model, tx } = jobScope
  const upTo = Math.floor(tx.timeMillis - getRetentionMillis(model, state))
  if (!Number.isSafeInteger(upTo)) return Effect.succeed(NO_PROGRESS)
  const { begin } = keys.endedRange(state)
  const end = keys.endedBefore(state, upTo)
  return Effect.flatMap(tx.getRange(begin, end, { limit: skip + limit, snapshot: true }), (rows) => {
    const entries = rows.slice(skip).map(({ key }) => ({ key, id: keys.lastElement(key, keys.ended) }))
    return processEntries(runtime, jobScope, entries, false, (id, row, entry) => removeEnded(jobScope, id, row, entry, state))
  })
}

/** Repeats a pass until it finds nothing (3). A row that always fails is passed over, so that others are not held up. */
const sweep = Effect.fnUntraced(function*(runtime: JobTypeRuntime, model: JobTypeModel, runBatch: SweepBatch) {
  const batchSize = new AdaptiveBatchSize()
  let skip = 0
  for (;;) {
    const body = Effect.flatMap(
      CurrentAttempt,
      (tx) => runBatch({ model, tx, keys: runtime.keys }, batchSize.jobs, skip)
    )
    const exit = yield* Effect.exit(transact(runtime.tenant, body))
    if (Exit.isSuccess(exit)) {
      const { processed, unreadable } = exit.value
      skip += unreadable
      if (processed + unreadable === 0) return
      batchSize.recordSuccess()
      continue
    }
    const error = exit.cause.reasons.find((reason) => reason._tag === "Fail")?.error
    if (batchSize.jobs === 1 && error?.isRetryable !== true) skip++
    batchSize.recordFailure(batchSize.jobs)
    yield* logWarning(
      `jobs of type ${render(runtime.type)}: a pass of the monitor failed, repeating it with ${batchSize.jobs} jobs`,
      exit.cause
    )
    yield* Effect.sleep(RETRY_DELAY_MILLIS)
  }
})

/** One turn, and the rest after it; it is over when nobody and nothing needs the monitor. */
const runIteration = Effect.fnUntraced(function*(
  runtime: JobTypeRuntime,
  state: RescuerState
): Effect.fn.Return<"continue" | "stop", BackendError> {
  const stayedUnused = runtime.trackUsage()
  const { hasUnresolved, timeoutChangeStamp, model, nextRemovalAt, observedRevoked, observedChanged, newestStamp, leaseTimeoutMillis } = yield* fetchStatus(runtime)
  if (hasUnresolved) startResolver(runtime.tenant, runtime.type, yield* Effect.context<never>())
  const { checkpoints } = state
  const monotonicNow = yield* monotonicTimeMillis
  const now = yield* Clock.currentTimeMillis
  const latest = checkpoints.at(-1)
  if (newestStamp !== undefined && (latest === undefined || Tuple.compareBytes(newestStamp, latest.stamp) > 0)) {
    if (checkpoints.length < MAX_CHECKPOINTS) checkpoints.push({ stamp: newestStamp, seenAtMillis: monotonicNow })
  }
  const propagatedAtMillis = propagationDeadline(state, timeoutChangeStamp, monotonicNow)
  const expiresAt = ({ seenAtMillis }: Checkpoint) => Math.max(seenAtMillis, propagatedAtMillis) + leaseTimeoutMillis
  let expiredCount = 0
  while (expiredCount < checkpoints.length && expiresAt(checkpoints[expiredCount]!) <= monotonicNow) expiredCount++
  if (expiredCount > 0) {
    yield* sweep(runtime, model, rescueBatch(runtime, checkpoints[expiredCount - 1]!.stamp))
    checkpoints.splice(0, expiredCount)
  }
  if (nextRemovalAt <= now) yield* Effect.forEach(ENDED_STATES, (endedState) => sweep(runtime, model, cleanBatch(runtime, endedState)))
  // nothing runs: nothing can become stale before something changes
  if (newestStamp === undefined && nextRemovalAt > now) {
    checkpoints.length = 0
    if (!runtime.isUsed && (nextRemovalAt === Infinity || !model.hasExplicitRetention)) return stayedUnused() ? "stop" : "continue"
    const change = Effect.raceAllFirst([runtime.changedWatch.awaitChange(observedChanged), runtime.awaitModelChange(model), awaitLastUserGone(runtime)])
    yield* nextRemovalAt === Infinity ? change : Effect.raceFirst(change, sleepUntil(nextRemovalAt))
  }
  const interval = (yield* Random.nextBetween(0.8, 1)) * leaseTimeoutMillis / CHECKPOINTS_PER_TIMEOUT
  const oldest = checkpoints[0]
  const delay = oldest === undefined ? interval : Math.min(interval, Math.max(0, expiresAt(oldest) - monotonicNow))
  // both bells tell of another timeout
  const notification = runtime.isUsed
    ? runtime.revokedWatch.awaitChange(observedRevoked)
    : Effect.delay(runtime.changedWatch.awaitChange(observedChanged), UNUSED_DEBOUNCE_MILLIS)
  yield* Effect.raceAllFirst([Effect.sleep(delay), runtime.awaitModelChange(model), notification])
  return "continue"
})

/** When all living holders have heard of the last change of the timeout (1); `-Infinity` if none has still to. */
const propagationDeadline = (state: RescuerState, stamp: Uint8Array | undefined, monotonicNow: number): number => {
  if (stamp === undefined) return -Infinity
  if (state.timeoutChange === undefined || !Tuple.equalsBytes(state.timeoutChange.stamp, stamp)) {
    state.timeoutChange = { stamp, seenAtMillis: monotonicNow }
  }
  return state.timeoutChange.seenAtMillis + TIMEOUT_PROPAGATION_MILLIS
}

/** Ends when nobody uses the hub any more besides its monitor; never when nobody does already. */
const awaitLastUserGone = (runtime: JobTypeRuntime): Effect.Effect<void> => Effect.suspend(() => runtime.isUsed ? runtime.awaitUnused : Effect.never)

/** Starts the monitor of a type, unless it runs. */
export const startMaintenance = (runtime: JobTypeRuntime): Effect.Effect<void> =>
  runtime.forkMaintenance(Effect.suspend(() => {
    const state: RescuerState = { checkpoints: [], timeoutChange: undefined }
    const step = Effect.catchCause(runIteration(runtime, state), (cause) =>
      Effect.as(
        Effect.andThen(
          logWarning(`jobs of type ${render(runtime.type)}: the monitor failed, trying again`, cause),
          Effect.sleep(RETRY_DELAY_MILLIS)
        ),
        "continue" as const
      ))
    return Effect.forever(
      Effect.flatMap(step, (result) => result === "stop" ? Effect.andThen(runtime.disposeIfUnused, Effect.yieldNow) : Effect.void)
    )
  }))
