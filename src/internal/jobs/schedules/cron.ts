/**
 * Runs a schedule, which adds a job at each occurrence of a cron expression.
 *
 * Owner: one fiber per layer. Any number of processes can run the same schedule. The schedule's row (row.ts) stores the
 * watermark, the time up to which all occurrences are handled.
 *
 * 1. The transaction that adds the jobs also reads and writes the row, so each occurrence is handled at most once
 *    across all processes.
 * 2. A schedule restarts from the current time, without catching up, in four cases: it has no row; the row was written
 *    for another expression or time zone; no process ran the schedule for `catchUpWindow`; or a wrong clock stored a
 *    next occurrence that is impossibly far ahead.
 * 3. A process that is already running the schedule continues from its own watermark if the row is damaged, or was
 *    written for another expression or with a wrong clock. During a rolling deploy that changes the expression, the old
 *    and the new expression therefore both fire, and a process with a wrong clock does not suppress the occurrences of
 *    the others. An occurrence that the row records as handled gets no second job. Once the row's expression is overdue,
 *    a running process replaces it with its own, so that a process that starts later catches up.
 * 4. An occurrence is missed if it was not handled before the next occurrence or within a minute. The `missed` option
 *    decides whether it gets a job. With `overlap: "skip"`, it gets none until the job of `lastMillis` has ended.
 * 5. If the data for an occurrence cannot be produced, the failure is logged and that occurrence gets no job. Other
 *    occurrences are not affected.
 * 6. A running process does not recreate a row that was removed. The schedule stays inactive until a layer with its
 *    name starts. The exception is a row that disappears together with a change of the store, which has lost it.
 * 7. A process that finds an occurrence handled by another one checks the next occurrence late (`worker/claimBackoff.ts`).
 */
import * as Cause from "effect/Cause"
import * as Clock from "effect/Clock"
import * as DateTime from "effect/DateTime"
import * as Duration from "effect/Duration"
import * as Effect from "effect/Effect"
import * as Layer from "effect/Layer"
import * as Result from "effect/Result"
import { TRANSACTION_LIMIT_MILLIS } from "../../../Backend.ts"
import type { Tenant } from "../../../Tenant.ts"
import { formatElement } from "../../base/diagnostics/formatElement.ts"
import { exceedsClockSkew, latestDue, MAX_CLOCK_SKEW_MILLIS } from "../../base/recurrence/missed.ts"
import { catchUpStart, occurrencesBetween } from "../../base/recurrence/occurrences.ts"
import { forkScopedClean } from "../../base/runtime/asyncContext.ts"
import { backgroundLoop } from "../../base/runtime/backgroundLoop.ts"
import { sleepUntil } from "../../base/runtime/clock.ts"
import { allReads } from "../../base/runtime/eager.ts"
import { logError, logWarning } from "../../base/telemetry/logging.ts"
import { addIdleCheck, dueUnlessBusy } from "../../store/tenant/idleChecks.ts"
import { withTenantScope } from "../../store/tenant/lifetime.ts"
import { claimName } from "../../store/tenant/names.ts"
import { transact } from "../../store/transaction/retryLoop.ts"
import { withAttempt } from "../../store/transaction/service.ts"
import type { ObservedValue } from "../../store/transaction/sharedWatch.ts"
import { type InvalidOption } from "../definition/errors.ts"
import { SchedulesWatch } from "../definition/layout.ts"
import { invalidOption, type JobScope, type JobTypeModel } from "../definition/model.ts"
import { RegisteredSchedules } from "../definition/registries.ts"
import { acquireTypeRuntime, type JobTypeRuntime } from "../maintenance/typeRuntime.ts"
import { addInScope } from "../operations/operations.ts"
import { deferredWrites } from "../storage/deferredWrites.ts"
import { tryLoad } from "../storage/indexes.ts"
import { hasEnded } from "../storage/parents.ts"
import { ClaimBackoff } from "../worker/claimBackoff.ts"
import { type CronOptions, type CronSchedule, parseCronOptions } from "./options.ts"
import { type Row, Schedules } from "./row.ts"

/** Maximum number of occurrences that one transaction handles. The next transaction continues with the rest. */
const MAX_OCCURRENCES_PER_TRANSACTION = 100

/** Maximum interval between heartbeats in the row, in milliseconds. A short `catchUpWindow` shortens the interval. */
const MAX_HEARTBEAT_INTERVAL_MILLIS = 12 * 3_600_000
const HEARTBEATS_PER_WINDOW = 4
const MIN_HEARTBEAT_INTERVAL_MILLIS = 60_000
/**
 * Number of heartbeat intervals without a heartbeat after which even a running process treats the schedule as stopped.
 */
const MAX_MISSED_HEARTBEATS = 2

/**
 * The part of the catch-up window after which a short run is due. The stored heartbeat can be a quarter of the window old.
 * A window spans two occurrences, so a fraction above a half adds no run to a regular schedule.
 */
const RUN_AGAIN_FRACTION = 0.6

/** Occurrences can be rare, so one loss multiplies the delay by enough to reach its limit on a remote store. */
const LOSS_FACTOR = 250

const heartbeatInterval = ({ catchUpWindowMillis }: CronSchedule): number =>
  Math.max(
    MIN_HEARTBEAT_INTERVAL_MILLIS,
    Math.min(MAX_HEARTBEAT_INTERVAL_MILLIS, catchUpWindowMillis / HEARTBEATS_PER_WINDOW)
  )

/** The state that a schedule's fiber carries from one iteration to the next. */
interface SchedulerState {
  /** The watermark of this process. It is `undefined` before the first iteration. */
  readonly watermarkMillis: number | undefined
  /**
   * Whether the last iteration left occurrences unhandled. `missedLimit` was already applied when the catch-up began,
   * so the next iteration does not apply it again.
   */
  readonly isCatchingUp: boolean
  /** The epoch of the last iteration, or `undefined` if that iteration found the schedule removed (invariant 6). */
  readonly epoch: number | undefined
  /** Whether the last iteration found the schedule paused or removed. */
  readonly wasInactive?: boolean
}

/** A message that is logged after the iteration commits. */
const labelOf = ({ type }: JobTypeModel, { name }: CronSchedule): string =>
  `jobs of type ${formatElement(type)}: the schedule ${formatElement(name)}`

interface IterationResult extends SchedulerState {
  /** The time of the next occurrence or heartbeat, whichever is earlier. */
  readonly wakeAtMillis: number
  /** The next occurrence, or an earlier time by which some process must run the schedule so that it does not restart. */
  readonly dueMillis?: number
  /** What to log after the iteration has committed. */
  readonly logEntries: ReadonlyArray<Effect.Effect<void>>
  readonly observed: ObservedValue
  /** Whether this process or another one has handled the latest occurrences, if there were any (invariant 7). */
  readonly handledBy?: "self" | "other" | undefined
}

const formatTime = (millis: number): string => DateTime.formatIso(DateTime.makeUnsafe(millis))

/**
 * Returns the time after which occurrences must be handled, and a warning if the schedule restarts (invariants 2 and
 * 3).
 */
const resolveStart = (
  schedule: CronSchedule,
  stored: { readonly value: Row | undefined } | undefined,
  { wasInactive, watermarkMillis }: SchedulerState,
  now: number
): { readonly from: number; readonly warning?: string } => {
  if (stored === undefined) return { from: now }
  const row = stored.value
  const localWatermark = Math.min(watermarkMillis ?? now, now)
  if (row === undefined) return { from: localWatermark, warning: "was restarted because its stored row cannot be read" }
  if (row.identity !== schedule.identity) {
    return watermarkMillis === undefined
      ? { from: now, warning: `was restarted because its expression changed from ${row.expression} (${row.timeZone})` }
      : { from: wasInactive ? now : localWatermark }
  }
  // The stored next occurrence is meaningless while the schedule is paused.
  if (row.isPaused) return { from: now }
  const furthest = Math.max(row.watermarkMillis, row.nextMillis ?? -Infinity)
  if (exceedsClockSkew(schedule.recurrence, furthest, now)) {
    const problem = `its stored next occurrence ${formatTime(furthest)} is too far ahead of the current time ${
      formatTime(now)
    }`
    return { from: localWatermark, warning: `was restarted because a clock was wrong: ${problem}` }
  }
  // The catch-up window also applies to a process that has been running the schedule all along, because its machine may
  // have slept or its clock may have jumped.
  const minGapMillis = watermarkMillis === undefined ? 0 : MAX_MISSED_HEARTBEATS * heartbeatInterval(schedule)
  if (now - row.heartbeatMillis > Math.max(minGapMillis, effectiveCatchUpWindow(schedule, row))) {
    return {
      from: now,
      warning: `was restarted because no process has run it since ${formatTime(row.heartbeatMillis)}`
    }
  }
  // A process whose clock is behind may have restarted the schedule and stored a watermark in the past. Such a
  // watermark must not trigger a catch-up.
  const wasRestarted = row.nextMillis === undefined && watermarkMillis !== undefined
  return { from: wasRestarted && now - row.watermarkMillis > MAX_CLOCK_SKEW_MILLIS ? now : row.watermarkMillis }
}

const effectiveCatchUpWindow = (
  { catchUpWindowMillis, recurrence }: CronSchedule,
  { watermarkMillis }: Pick<Row, "watermarkMillis">
): number => {
  const first = recurrence.next(watermarkMillis)
  const second = first === undefined ? undefined : recurrence.next(first)
  return Math.max(catchUpWindowMillis, second === undefined ? 0 : 2 * (second - first!))
}

interface DueOccurrences {
  /** The occurrences that get a job. */
  readonly occurrences: ReadonlyArray<number>
  readonly watermarkMillis: number
  readonly hasMore: boolean
  readonly warning?: string
}

/** Selects the occurrences that get a job (invariant 4) and computes the new watermark. */
const selectOccurrences = Effect.fnUntraced(function*(
  jobScope: JobScope,
  schedule: CronSchedule,
  from: number,
  lastMillis: number | undefined,
  isCatchingUp: boolean
): Effect.fn.Return<DueOccurrences> {
  const now = jobScope.tx.timeMillis
  if (schedule.missed === "all") {
    const start = isCatchingUp ? from : yield* catchUpStart(schedule.recurrence, from, now, schedule.missedLimit)
    const occurrences = occurrencesBetween(schedule.recurrence, start, now, MAX_OCCURRENCES_PER_TRANSACTION)
    const skipped = `skipped missed occurrences up to ${formatTime(start)}`
    return {
      occurrences,
      watermarkMillis: occurrences.at(-1) ?? start,
      hasMore: occurrences.length === MAX_OCCURRENCES_PER_TRANSACTION,
      ...start === from ? {} : { warning: `${skipped} and catches up only the latest ${schedule.missedLimit}` }
    }
  }
  const latest = latestDue(schedule.recurrence, schedule.missed, from, now)
  if (latest === undefined) return { occurrences: [], watermarkMillis: from, hasMore: false }
  const previous = schedule.overlap === "skip" && lastMillis !== undefined
    ? yield* tryLoad(jobScope, [schedule.name, lastMillis])
    : undefined
  const shouldRun = latest.shouldRun && (typeof previous !== "object" || hasEnded(previous.state))
  return { occurrences: shouldRun ? [latest.millis] : [], watermarkMillis: latest.millis, hasMore: false }
})

/** Adds the job for an occurrence. Fails with the reason if its data cannot be produced (invariant 5). */
const addJob = Effect.fnUntraced(function*(jobScope: JobScope, { makeData, name, priority }: CronSchedule, at: number) {
  const data = yield* Effect.try({ try: () => makeData(at), catch: Cause.die })
  const added = addInScope(jobScope, [name, at], data, { priority, ifExists: "ignore" }, yield* Effect.context<never>())
  yield* Effect.mapError(added, Cause.fail)
})

/** Handles the due occurrences and the requested runs in one transaction. */
const runIteration = Effect.fnUntraced(
  function*(jobScope: JobScope, schedule: CronSchedule, state: SchedulerState, observed: ObservedValue) {
    const now = jobScope.tx.timeMillis
    const schedules = Schedules.of(jobScope.keys)
    const stored = yield* schedules.read(jobScope.tx, [schedule.name])
    const isFirst = state.watermarkMillis === undefined
    // A missing row means that the schedule was removed (invariant 6).
    const { epoch } = jobScope.tx
    if (stored === undefined && !isFirst && (state.epoch ?? epoch) === epoch) {
      return {
        ...state,
        epoch: undefined,
        wasInactive: true,
        wakeAtMillis: now + heartbeatInterval(schedule),
        logEntries: [],
        observed
      }
    }
    // After a pause of the process, `now` can be older than the row, which would then seem to come from a wrong clock.
    if ((yield* Clock.currentTimeMillis) - now > TRANSACTION_LIMIT_MILLIS) {
      return { ...state, wakeAtMillis: now, logEntries: [], observed }
    }
    const { from, warning } = resolveStart(schedule, stored, state, now)
    const row = stored?.value
    const isPaused = row?.isPaused === true
    const due: DueOccurrences = isPaused
      ? { occurrences: [], watermarkMillis: from, hasMore: false }
      : yield* selectOccurrences(jobScope, schedule, from, row?.lastMillis, state.isCatchingUp)
    const label = labelOf(jobScope.model, schedule)
    const logEntries = [warning, due.warning].flatMap((message) => message ? [logWarning(`${label} ${message}`)] : [])
    const requests = row?.requestedRuns ?? []
    const isHandled = (occurrence: number) => occurrence === row?.lastMillis && occurrence <= row.watermarkMillis
    for (const occurrence of [...requests, ...due.occurrences.filter((occurrence) => !isHandled(occurrence))]) {
      const added = yield* Effect.result(addJob(jobScope, schedule, occurrence))
      if (Result.isSuccess(added)) continue
      const problem = `added no job for occurrence ${occurrence} (${formatTime(occurrence)})`
      logEntries.push(logError(`${label} ${problem} because its data could not be produced`, added.failure))
    }
    const nextMillis = schedule.recurrence.next(due.hasMore ? due.watermarkMillis : Math.max(due.watermarkMillis, now))
    const isForeign = row !== undefined && row.identity !== schedule.identity
    const writes = row === undefined || needsWrite(schedule, row, isFirst, due, from, now)
    if (writes) {
      if (isForeign) deferredWrites(jobScope.tx).notify(SchedulesWatch.prefixOf(jobScope.keys))
      schedules.set(jobScope.tx, [schedule.name], {
        identity: schedule.identity,
        expression: schedule.source.cron,
        timeZone: schedule.source.timeZone,
        watermarkMillis: due.watermarkMillis,
        lastMillis: due.occurrences.at(-1) ?? row?.lastMillis,
        nextMillis,
        heartbeatMillis: now,
        isPaused,
        requestedRuns: []
      })
    }
    const wakeAtMillis = Math.min(
      now + heartbeatInterval(schedule),
      isPaused ? Infinity : nextMillis ?? Infinity,
      isForeign && !writes ? overdueAt(row) : Infinity
    )
    const wasHandled = !isPaused && from > (state.watermarkMillis ?? Infinity)
    return {
      handledBy: due.watermarkMillis > from ? "self" as const : wasHandled ? "other" as const : undefined,
      watermarkMillis: due.watermarkMillis,
      isCatchingUp: due.hasMore,
      epoch,
      wasInactive: isPaused,
      wakeAtMillis,
      dueMillis: isPaused || nextMillis === undefined
        ? Infinity
        : Math.min(nextMillis, now + effectiveCatchUpWindow(schedule, due) * RUN_AGAIN_FRACTION),
      logEntries,
      observed
    }
  }
)

/** Returns the time from which no process seems to run the row's expression any more (invariant 3). */
const overdueAt = ({ heartbeatMillis, isPaused, nextMillis }: Row): number =>
  isPaused ? Infinity : Math.max(heartbeatMillis, nextMillis ?? -Infinity) + MAX_CLOCK_SKEW_MILLIS

/**
 * Returns whether an iteration must write the row. After the first iteration, a row written for another expression is
 * left unchanged until there is work to record, or it is overdue (invariant 3).
 */
const needsWrite = (
  schedule: CronSchedule,
  row: Row,
  isFirst: boolean,
  due: DueOccurrences,
  from: number,
  now: number
): boolean => {
  if (row.requestedRuns.length > 0) return true
  if (row.identity !== schedule.identity) return isFirst || due.watermarkMillis !== from || now >= overdueAt(row)
  if (Math.abs(now - row.heartbeatMillis) >= heartbeatInterval(schedule)) return true
  return !row.isPaused && (due.watermarkMillis !== row.watermarkMillis || row.nextMillis === undefined)
}

/** Runs a schedule until the scope closes. */
const startCron = (runtime: JobTypeRuntime, model: JobTypeModel, schedule: CronSchedule) => {
  const watch = runtime.schedulesWatch
  const label = labelOf(model, schedule)
  let state: SchedulerState = { watermarkMillis: undefined, isCatchingUp: false, epoch: undefined }
  let last: IterationResult | undefined
  const backoff = new ClaimBackoff(runtime.tenant)
  const step = Effect.suspend(() => {
    const observe = watch.beginRead()
    const body = withAttempt((tx) =>
      Effect.flatMap(
        allReads([observe(tx), tx.prefetch(() => [Schedules.of(runtime.keys).pack([schedule.name])])]),
        ([observed]) => runIteration({ model, tx, keys: runtime.keys }, schedule, state, observed)
      )
    )
    // Most iterations write only the heartbeat. The worker that claims a new job resumes the polls.
    return transact(runtime.tenant, body, { isPoll: true })
  })
  const waitForWork = ({ isCatchingUp, observed, wakeAtMillis }: IterationResult) =>
    isCatchingUp
      ? Effect.void
      : Effect.raceFirst(Effect.andThen(sleepUntil(wakeAtMillis), backoff.wait), watch.awaitChange(observed))
  const iteration = Effect.flatMap(Effect.timed(step), ([duration, result]: [Duration.Duration, IterationResult]) => {
    state = last = result
    if (result.handledBy === "other") backoff.recordLoss(Duration.toMillis(duration), LOSS_FACTOR)
    backoff.recordScan(result.handledBy === "self" ? 1 : 0)
    return Effect.andThen(Effect.all(result.logEntries), waitForWork(result))
  })
  const isIdle = Effect.flatMap(
    Clock.currentTimeMillis,
    (now) =>
      last === undefined || last.isCatchingUp || last.wakeAtMillis <= now
        ? Effect.succeed(false)
        : watch.isUnchanged(last.observed)
  )
  const check = Effect.map(isIdle, (is) => is ? [] : [`${label} is due`])
  const loop = backgroundLoop({ component: "jobs", name: label }, iteration)
  // The timers of a process that was frozen can have stood still.
  const wake = Effect.map(Clock.currentTimeMillis, (now) => {
    if ((last?.wakeAtMillis ?? Infinity) <= now) watch.wakeAll()
  })
  const due = dueUnlessBusy(Effect.andThen(wake, check), () => last?.dueMillis ?? Infinity)
  return Effect.andThen(addIdleCheck(runtime.tenant, check, due), forkScopedClean(loop))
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
    yield* claimName(runtime.tenant, ["schedule", model.type, name], onTaken, owner, input.data)
    if (yield* RegisteredSchedules.addIfDryRun(runtime.tenant, model.type, name)) return
    yield* withTenantScope(runtime.tenant, startCron(runtime, model, schedule))
  }))
