/**
 * Runs a schedule, which adds a job at each occurrence of a cron expression. Any number of processes can run the same
 * schedule, and all of them can be down for a while. An occurrence must still get at most one job.
 *
 * The processes therefore share one row. Its _watermark_ is the time up to which all occurrences are handled. Each
 * iteration adds the jobs from the watermark until now, moves the watermark, and sleeps until the next occurrence.
 *
 * A process also writes the row periodically, as a _heartbeat_. If none has done so for `catchUpWindow`, the schedule
 * _restarts_: it continues from now, and skips what it has missed. `watermark.ts` decides that, and also deals with a
 * deploy in which processes have different expressions.
 *
 * Owner: one fiber per layer.
 *
 * 1. The transaction that adds the jobs also reads and writes the row, so each occurrence is handled at most once
 *    across all processes.
 * 2. An occurrence is missed if it was not handled before the next occurrence or within a minute. The `missed` option
 *    decides whether it gets a job, unless the schedule restarts (`watermark.ts`). Those that get none are logged.
 * 3. With `overlap: "skip"`, no job is added until the previous job has ended, as well as any older job of the schedule
 *    that was requeued. An occurrence in that time gets no job. A run that an operator has requested waits in the row.
 * 4. If the data for an occurrence cannot be produced, the failure is logged and that occurrence gets no job. Other
 *    occurrences are not affected.
 * 5. A running process does not recreate a row that was removed. The schedule stays inactive until a layer with its
 *    name starts. The exception is a row that disappears as the store's `epoch` changes, which means that the store may
 *    have lost commits.
 * 6. A process that finds an occurrence handled by another one checks the next occurrence slightly late, so that the
 *    two do not keep conflicting (`claim/claimBackoff.ts`).
 */
import * as Cause from "effect/Cause"
import * as Clock from "effect/Clock"
import * as Context from "effect/Context"
import * as Duration from "effect/Duration"
import * as Effect from "effect/Effect"
import * as Layer from "effect/Layer"
import * as Result from "effect/Result"
import { TRANSACTION_LIMIT_MILLIS } from "../../../Backend.ts"
import type { Tenant } from "../../../Tenant.ts"
import { backgroundLoop } from "../../base/background/backgroundLoop.ts"
import { formatElement } from "../../base/diagnostics/formatElement.ts"
import { formatIsoTime } from "../../base/diagnostics/formatIsoTime.ts"
import { requirePlain } from "../../base/diagnostics/unresolved.ts"
import { deriveIdentity } from "../../base/encoding/identity.ts"
import { forkScopedClean } from "../../base/platform/asyncContext.ts"
import { latestDue, MAX_LATENESS_MILLIS } from "../../base/recurrence/missed.ts"
import { catchUpStart, isOccurrence, occurrencesBetween } from "../../base/recurrence/occurrences.ts"
import { allReads } from "../../base/runtime/eager.ts"
import { logFinalFailure } from "../../base/telemetry/defects.ts"
import { logWarning } from "../../base/telemetry/logging.ts"
import { capSleep, sleepUntil } from "../../base/time/clock.ts"
import { sleepBeforePoll } from "../../base/time/polling.ts"
import { ANY_KEY, NO_KEY } from "../../base/time/testTime.ts"
import { addIdleCheck, dueUnlessBusy } from "../../store/tenant/idleChecks.ts"
import { withTenantScope } from "../../store/tenant/lifetime.ts"
import { registerName } from "../../store/tenant/names.ts"
import { withAttempt } from "../../store/transaction/attempt/service.ts"
import { transact } from "../../store/transaction/retries/retryLoop.ts"
import { storeTimeMillis } from "../../store/transaction/time/storeTime.ts"
import type { ObservedValue, SharedWatch } from "../../store/watches/sharedWatch.ts"
import { ClaimBackoff } from "../claim/claimBackoff.ts"
import { type InvalidOption } from "../definition/errors.ts"
import { SchedulesWatch } from "../definition/layout.ts"
import { invalidOption, type JobScope, type JobTypeModel } from "../definition/model.ts"
import { RegisteredSchedules } from "../definition/registries.ts"
import { labelsOfType } from "../definition/typeNames.ts"
import { acquireTypeRuntime, type JobTypeRuntime } from "../maintenance/typeRuntime.ts"
import { addInScope } from "../operations/operations.ts"
import { deferredWrites } from "../storage/deferredWrites.ts"
import { prefetchRows, tryLoad } from "../storage/load.ts"
import { hasEnded } from "../storage/parents.ts"
import { type Row, Schedules } from "../storage/scheduleRow.ts"
import { describeLeftOut } from "./leftOut.ts"
import { type CronOptions, type CronSchedule, parseCronOptions } from "./options.ts"
import {
  effectiveCatchUpWindow,
  heartbeatInterval,
  HEARTBEATS_PER_WINDOW,
  type LocalProgress,
  makeIsHandled,
  nextDisplacedList,
  nextOverdueMillis,
  resolveStart,
  runningSince
} from "./watermark.ts"

/** Maximum number of occurrences that one transaction handles. The next transaction continues with the rest. */
const MAX_OCCURRENCES_PER_TRANSACTION = 100

/**
 * A short-lived process runs schedules with `Tenant.runUntilIdle`, which returns when to call it next. That is at most
 * this fraction of the catch-up window away, so that the schedule does not restart. The stored heartbeat can already be
 * a quarter of the window old. A window spans at least two occurrences, so a fraction above a half asks for no extra
 * call between the occurrences of a regular schedule.
 */
const RUN_AGAIN_FRACTION = 0.6

/**
 * The factor by which the delay of invariant 6 grows when another process has handled an occurrence first. Occurrences
 * can be rare, so it is large enough to reach the longest delay at once on a remote store.
 */
const LOST_RACE_DELAY_FACTOR = 250

/** The state that a schedule's fiber carries from one iteration to the next. */
interface SchedulerState extends LocalProgress {
  /**
   * Whether the last iteration left occurrences unhandled. `missedLimit` was already applied when the catch-up began,
   * so the next iteration does not apply it again.
   */
  readonly isCatchingUp: boolean
  /** The store's epoch (invariant 5) in the last iteration, or `undefined` if that found the schedule removed. */
  readonly epoch: number | undefined
}

const labelOf = ({ type }: JobTypeModel, { name }: CronSchedule): string =>
  `jobs of type ${formatElement(type)}: the schedule ${formatElement(name)}`

interface IterationResult extends SchedulerState {
  /** The time of the next occurrence or heartbeat, whichever is earlier. */
  readonly wakeAtMillis: number
  /** The next occurrence, or an earlier time by which some process must run the schedule so that it does not restart. */
  readonly dueMillis?: number
  /** What to log after the iteration has committed. */
  readonly logEntries: ReadonlyArray<Effect.Effect<void>>
  /** Whether a requested run waits for the end of the previous job. */
  readonly awaitsJob?: boolean
  /** Whether this process or another one has handled the latest occurrences, if there were any. */
  readonly handledBy?: "self" | "other" | undefined
}

interface DueOccurrences {
  /** The occurrences that the `missed` option lets run. */
  readonly occurrences: ReadonlyArray<number>
  readonly watermarkMillis: number
  readonly hasMore: boolean
}

/** Selects the occurrences to run after the time `from`, and computes the new watermark. */
const selectOccurrences = Effect.fnUntraced(function*(
  jobScope: JobScope,
  schedule: CronSchedule,
  from: number,
  { isCatchingUp }: SchedulerState
): Effect.fn.Return<DueOccurrences> {
  const now = jobScope.tx.timeMillis
  if (schedule.missed === "all") {
    const start = isCatchingUp ? from : yield* catchUpStart(schedule.recurrence, from, now, schedule.missedLimit)
    const occurrences = occurrencesBetween(schedule.recurrence, start, now, MAX_OCCURRENCES_PER_TRANSACTION)
    return {
      occurrences,
      watermarkMillis: occurrences.at(-1) ?? start,
      hasMore: occurrences.length === MAX_OCCURRENCES_PER_TRANSACTION
    }
  }
  const latest = latestDue(schedule.recurrence, schedule.missed, from, now)
  if (latest === undefined) return { occurrences: [], watermarkMillis: from, hasMore: false }
  return { occurrences: latest.shouldRun ? [latest.millis] : [], watermarkMillis: latest.millis, hasMore: false }
})

/**
 * Adds the job for an occurrence. Fails with the reason if its data cannot be produced. `salt` makes the job's
 * idempotency key differ from that of a schedule with the same name in another tenant or store.
 */
const addJob = Effect.fnUntraced(
  function*(jobScope: JobScope, { makeData, name, priority }: CronSchedule, salt: string, at: number) {
    const make = () => requirePlain("the function of the option data", makeData(at), jobScope.model.schema)
    const data = yield* Effect.try({ try: make, catch: Cause.die })
    // No request causes the job, so it must not link to the span in which the layer was built.
    const context = Context.empty()
    const identity = deriveIdentity(salt, "due", at)
    const added = addInScope(jobScope, [name, at], data, { priority, ifExists: "ignore" }, context, { identity })
    yield* Effect.mapError(added, Cause.fail)
  }
)

const isUnfinished = (jobScope: JobScope, { name }: CronSchedule, millis: number | undefined): Effect.Effect<boolean> =>
  millis === undefined
    ? Effect.succeed(false)
    : Effect.map(tryLoad(jobScope, [name, millis]), (job) => typeof job === "object" && !hasEnded(job.state))

/** Adds the jobs of `occurrences`, and those that an operator has requested. Returns new fields, and what to log. */
const addJobs = Effect.fnUntraced(
  function*(jobScope: JobScope, schedule: CronSchedule, row: Row | undefined, occurrences: ReadonlyArray<number>) {
    const errors: Array<Effect.Effect<void>> = []
    const salt = row?.salt ?? jobScope.tx.transactionId
    let lastMillis = row?.lastMillis
    let lastJobMillis = row?.lastJobMillis
    let requeuedJobs = row?.requeuedJobs ?? []
    const wouldOverlap = Effect.gen(function*() {
      if (schedule.overlap === "allow") return false
      if (yield* isUnfinished(jobScope, schedule, lastJobMillis)) return true
      yield* prefetchRows(jobScope, () => requeuedJobs.map((millis) => [schedule.name, millis]))
      requeuedJobs = yield* Effect.filter(requeuedJobs, (millis) => isUnfinished(jobScope, schedule, millis))
      return requeuedJobs.length > 0
    })
    const addOrLog = Effect.fnUntraced(function*(millis: number) {
      const added = yield* Effect.result(addJob(jobScope, schedule, salt, millis))
      if (Result.isSuccess(added)) {
        lastJobMillis = millis
        return
      }
      const label = labelOf(jobScope.model, schedule)
      const problem = `added no job for occurrence ${millis} (${formatIsoTime(millis)})`
      const text = `${label} ${problem} because its data could not be produced`
      const ids = { jobType: labelsOfType(jobScope.model.type).type, schedule: schedule.name }
      errors.push(logFinalFailure({ name: "SkippedOccurrence", text, ids, cause: added.failure }))
    })

    const requestedRuns = [...row?.requestedRuns ?? []]
    const addRequested = Effect.gen(function*() {
      while (requestedRuns.length > 0 && !(yield* wouldOverlap)) yield* addOrLog(requestedRuns.shift()!)
    })
    // A request for a past occurrence can wait, so with `overlap: "skip"` it must not take the place of a due one.
    const defersRequests = schedule.overlap === "skip" && occurrences.length > 0 &&
      requestedRuns.some((millis) => isOccurrence(schedule.recurrence, millis))
    if (!defersRequests) yield* addRequested
    // During a deploy, a process with another expression may have added the job of an occurrence that both have.
    const isHandled = row && makeIsHandled(schedule, row, jobScope.tx.timeMillis)
    for (const occurrence of occurrences) {
      if (yield* wouldOverlap) break
      if (!isHandled?.(occurrence)) yield* addOrLog(occurrence)
      lastMillis = occurrence
    }
    if (defersRequests) yield* addRequested
    return { fields: { lastMillis, lastJobMillis, requestedRuns, requeuedJobs, salt }, errors }
  }
)

/**
 * Returns the time until the next heartbeat. Under a `TestClock`, a schedule writes only as many as keep it from
 * restarting after `windowMillis`, so that an idle month does not cost a transaction for each heartbeat interval.
 */
const heartbeatDelay = (clock: Clock.Clock, schedule: CronSchedule, windowMillis: number): number => {
  const intervalMillis = heartbeatInterval(schedule)
  return capSleep(clock, Math.max(intervalMillis, windowMillis / HEARTBEATS_PER_WINDOW), intervalMillis)
}

/**
 * Returns the time up to which the occurrences after `handledMillis` are logged as left out. One that `overlap: "skip"` has
 * dropped, and that `lastMillis` has therefore not reached, counts only after a downtime. On time, the option asks for that.
 */
const lastLeftOut = (
  { recurrence }: CronSchedule,
  { occurrences: [first], watermarkMillis }: DueOccurrences,
  lastMillis: number | undefined,
  handledMillis: number,
  now: number
): number => {
  if (first === undefined) return watermarkMillis
  const wasDropped = first > (lastMillis ?? -Infinity)
  return wasDropped && now - (recurrence.next(handledMillis) ?? now) > MAX_LATENESS_MILLIS ? first : first - 1
}

/** Handles the due occurrences and the requested runs in one transaction. */
const runIteration = Effect.fnUntraced(function*(
  jobScope: JobScope,
  schedule: CronSchedule,
  state: SchedulerState
): Effect.fn.Return<IterationResult> {
  const { keys, model, tx } = jobScope
  const { epoch, timeMillis: now } = tx
  const stored = yield* Schedules.of(keys).read(tx, [schedule.name])
  const isFirst = state.watermarkMillis === undefined
  const hasStoreChanged = state.epoch !== undefined && state.epoch !== epoch
  const clock = yield* Clock.Clock
  const wasRemoved = stored === undefined && !isFirst && !hasStoreChanged
  if (wasRemoved) {
    const inactive = { ...state, epoch: undefined, wasInactive: true, awaitsJob: false }
    return { ...inactive, wakeAtMillis: now + heartbeatDelay(clock, schedule, Infinity), logEntries: [] }
  }
  // After a freeze of the process, `now` can be older than the row, which would then seem to come from a wrong clock.
  if (storeTimeMillis(tx.keyspace.backend, clock) - now > TRANSACTION_LIMIT_MILLIS) {
    return { ...state, wakeAtMillis: now, logEntries: [] }
  }

  const { from, handledMillis = from, warning } = resolveStart(schedule, stored, state, now)
  const row = stored?.value
  const isPaused = row?.isPaused === true
  const due: DueOccurrences = isPaused
    ? { occurrences: [], watermarkMillis: from, hasMore: false }
    : yield* selectOccurrences(jobScope, schedule, from, state)
  const { errors, fields } = yield* addJobs(jobScope, schedule, row, due.occurrences)
  const updated: Row = {
    ...fields,
    // `identity` stands for the expression and the time zone.
    identity: schedule.identity,
    expression: schedule.source.cron,
    timeZone: schedule.source.timeZone,
    watermarkMillis: due.watermarkMillis,
    nextMillis: schedule.recurrence.next(due.hasMore ? due.watermarkMillis : Math.max(due.watermarkMillis, now)),
    heartbeatMillis: now,
    isPaused,
    sinceMillis: runningSince(schedule, row, from),
    // Keeps the progress of the other expressions that have written the row, so that they can continue.
    displaced: row && nextDisplacedList(schedule, row, from),
    windowMillis: Math.min(effectiveCatchUpWindow(schedule, due), Number.MAX_SAFE_INTEGER),
    missed: schedule.missed,
    missedLimit: schedule.missedLimit
  }
  const writes = row === undefined || needsWrite(schedule, row, updated, { isFirst, from, now })
  if (writes) {
    if (row !== undefined && row.identity !== schedule.identity) {
      deferredWrites(tx).notify(SchedulesWatch.prefixOf(keys))
    }
    Schedules.of(keys).set(tx, [schedule.name], updated)
  }

  let handledBy: IterationResult["handledBy"]
  if (due.watermarkMillis > from) handledBy = "self"
  else if (!isPaused && from > (state.watermarkMillis ?? Infinity)) handledBy = "other"
  const nextMillis = isPaused ? Infinity : updated.nextMillis ?? Infinity
  const windowMillis = nextMillis === Infinity ? Infinity : effectiveCatchUpWindow(schedule, due)
  const nextHeartbeatMillis = now + heartbeatDelay(clock, schedule, windowMillis)
  const leftOutUntil = lastLeftOut(schedule, due, fields.lastMillis, handledMillis, now)
  const leftOut = isPaused ? undefined : describeLeftOut(jobScope, schedule, handledMillis, leftOutUntil)
  const warnings = [warning, leftOut].filter((message) => message !== undefined)
  return {
    handledBy,
    watermarkMillis: due.watermarkMillis,
    isCatchingUp: due.hasMore,
    epoch,
    wasInactive: isPaused,
    awaitsJob: updated.requestedRuns.length > 0,
    wakeAtMillis: Math.min(nextHeartbeatMillis, nextMillis, nextOverdueMillis(schedule, writes ? updated : row)),
    dueMillis: Math.min(nextMillis, now + windowMillis * RUN_AGAIN_FRACTION),
    logEntries: [...warnings.map((message) => logWarning(`${labelOf(model, schedule)} ${message}`)), ...errors]
  }
})

const CATCH_UP_FIELDS = ["windowMillis", "missed", "missedLimit"] as const

/**
 * Returns whether an iteration must write the row. After the first iteration, a row written for another expression is
 * left unchanged until there is work to record, or until that expression is overdue: its next occurrence has stayed
 * unhandled for so long that no process seems to run it.
 */
const needsWrite = (
  schedule: CronSchedule,
  row: Row,
  updated: Row,
  { from, isFirst, now }: { readonly isFirst: boolean; readonly from: number; readonly now: number }
): boolean => {
  if (updated.requestedRuns.length < row.requestedRuns.length) return true
  if (now >= nextOverdueMillis(schedule, row)) return true
  if (row.identity !== schedule.identity) return isFirst || updated.watermarkMillis !== from
  if (isFirst && CATCH_UP_FIELDS.some((field) => updated[field] !== row[field])) return true
  if (Math.abs(now - row.heartbeatMillis) >= heartbeatInterval(schedule)) return true
  return !row.isPaused && (updated.watermarkMillis !== row.watermarkMillis || row.nextMillis === undefined)
}

/** A committed iteration, and the watches that start the next one, each with the value that the iteration has seen. */
interface CommittedIteration extends IterationResult {
  readonly watches: ReadonlyArray<readonly [SharedWatch, ObservedValue]>
}

const transactIteration = (
  runtime: JobTypeRuntime,
  model: JobTypeModel,
  schedule: CronSchedule,
  state: SchedulerState
) => {
  const { changedWatch, keys, schedulesWatch, tenant } = runtime
  const observeSchedules = schedulesWatch.beginRead()
  const observeJobs = changedWatch.beginRead()
  const body = withAttempt(Effect.fnUntraced(function*(tx): Effect.fn.Return<CommittedIteration> {
    const [observed] = yield* allReads([
      observeSchedules(tx),
      tx.prefetch(() => [Schedules.of(keys).pack([schedule.name])])
    ])
    const result = yield* runIteration({ model, tx, keys }, schedule, state)
    const watches = [[schedulesWatch, observed] as const]
    if (result.awaitsJob) watches.push([changedWatch, yield* observeJobs(tx)])
    return { ...result, watches }
  }))
  // Under a `TestClock`, polls of the store are dormant until something is written. Most iterations write only the
  // heartbeat, so `isPoll` keeps them from resuming the polls. If one adds a job, the claim of that job counts as a write.
  return transact(tenant, body, { isPoll: true })
}

/** Runs a schedule until the scope closes. */
const startCron = (runtime: JobTypeRuntime, model: JobTypeModel, schedule: CronSchedule) => {
  const label = labelOf(model, schedule)
  let state: SchedulerState = { watermarkMillis: undefined, isCatchingUp: false, epoch: undefined }
  let last: CommittedIteration | undefined
  const backoff = new ClaimBackoff(runtime.tenant)
  const step = Effect.suspend(() => transactIteration(runtime, model, schedule, state))
  const waitForWork = ({ epoch, isCatchingUp, wakeAtMillis, watches }: CommittedIteration) => {
    if (isCatchingUp) return Effect.void
    const changes = watches.map(([watch, observed]) => watch.awaitChange(observed))
    // No notification says that another process has recreated a removed schedule.
    const wasRemoved = epoch === undefined
    const sleep = wakeAtMillis === Infinity
      ? sleepBeforePoll(heartbeatInterval(schedule), wasRemoved ? ANY_KEY : NO_KEY)
      : sleepUntil(wakeAtMillis)
    return Effect.raceAllFirst([Effect.andThen(sleep, backoff.wait), ...changes])
  }
  const iteration = Effect.flatMap(Effect.timed(step), ([duration, result]) => {
    state = result
    last = result
    if (result.handledBy === "other") backoff.recordLoss(Duration.toMillis(duration), LOST_RACE_DELAY_FACTOR)
    backoff.recordScan(result.handledBy === "self" ? 1 : 0)
    return Effect.andThen(Effect.all(result.logEntries), waitForWork(result))
  })
  // Tests and `Tenant.runUntilIdle` ask whether the schedule has work now (`idleCheck`), and when it will (`dueCheck`).
  const isDue = Effect.gen(function*() {
    const now = yield* Clock.currentTimeMillis
    if (last === undefined || last.isCatchingUp || last.wakeAtMillis <= now) return true
    const unchanged = yield* Effect.forEach(last.watches, ([watch, observed]) => watch.isUnchanged(observed))
    return unchanged.includes(false)
  })
  const idleCheck = Effect.map(isDue, (hasWork) => hasWork ? [`${label} is due`] : [])
  // The gate is closed while the tenant has stopped work, as when an operator has paused it.
  const loop = backgroundLoop({ component: "jobs", name: label }, runtime.tenant.gate.whenOpen(iteration))
  // The timers of a frozen process can stand still, so the loop may be sleeping past an occurrence.
  const wakeIfOverslept = Effect.map(Clock.currentTimeMillis, (now) => {
    if ((last?.wakeAtMillis ?? Infinity) <= now) runtime.schedulesWatch.wakeAll()
  })
  const dueCheck = dueUnlessBusy(Effect.andThen(wakeIfOverslept, idleCheck), () => last?.dueMillis ?? Infinity)
  return Effect.andThen(addIdleCheck(runtime.tenant, idleCheck, dueCheck), forkScopedClean(loop))
}

export const layerCron = (
  model: JobTypeModel,
  name: string,
  input: CronOptions<any>
): Layer.Layer<never, InvalidOption, Tenant> =>
  Layer.effectDiscard(Effect.gen(function*() {
    const runtime = yield* acquireTypeRuntime(model)
    const schedule = yield* Effect.fromResult(parseCronOptions(model, name, input))
    // Each occurrence gets one job, so only schedules that would add the same jobs can share a name.
    const owner = [schedule.identity, schedule.priority]
    const problem = `${
      formatElement(name)
    } is used by another schedule in this tenant layer. Give each schedule its own name`
    const onTaken = invalidOption(model, "name", problem)
    yield* registerName(runtime.tenant, ["schedule", model.type, name], onTaken, owner, input.data)
    if (yield* RegisteredSchedules.addIfDryRun(runtime.tenant, model.type, name)) return
    yield* withTenantScope(runtime.tenant, startCron(runtime, model, schedule))
  }))
