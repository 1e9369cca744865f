/**
 * Jobs that are added at the ticks of a cron expression.
 *
 * Owner: one fiber a layer; any number of processes can run the same schedule. A row of the store (row.ts) keeps what the
 * schedule has seen to.
 *
 * 1. Who handles ticks reads the row and writes it in the transaction that adds the jobs: a tick is handled at most once,
 *    in whatever process.
 * 2. A schedule begins now, and nothing before is missed, when the store does not know it, when another expression or
 *    zone wrote the row, when nobody ran it for its `catchUpWindow`, and when the row's next tick lies further ahead than the
 *    schedule can reach: then a clock was wrong.
 * 3. A process that has run the schedule goes on from what it has seen to itself where another expression has written the
 *    row, or a clock that was wrong, or where the row is damaged: while a deploy replaces one process after the other, both
 *    expressions have their ticks, and one process with a wrong clock takes none from the others. A tick that the row says
 *    is seen to has no second job for it.
 * 4. A tick is missed when nobody handled it before the next one, or within `LATE_LIMIT_MILLIS`. The schedule's policy
 *    says what happens then.
 * 5. A tick whose data cannot be had gets no job, and is told of in the log. It keeps no other tick from its job.
 * 6. A row that was removed under a process that runs the schedule is not written again by it: the schedule rests until
 *    a layer of its name is started.
 */
import * as Cause from "effect/Cause"
import * as DateTime from "effect/DateTime"
import * as Effect from "effect/Effect"
import * as Layer from "effect/Layer"
import * as Result from "effect/Result"
import type { Tenant } from "../../../Tenant.ts"
import {
  CLOCK_DIFFERENCE_MILLIS,
  isBeyondReach,
  latestTick,
  startOfLatest,
  ticksBetween
} from "../../recurrence/occurrences.ts"
import { keepRunning } from "../../runtime/backgroundLoop.ts"
import { sleepUntil } from "../../runtime/clock.ts"
import { logError, logWarning } from "../../telemetry/logging.ts"
import { forkTenantScope } from "../../tenant/lifetime.ts"
import { transact } from "../../transaction/retryLoop.ts"
import { CurrentAttempt } from "../../transaction/service.ts"
import { SharedWatch, type ObservedValue } from "../../transaction/sharedWatch.ts"
import { type InvalidOption, render } from "../definition/errors.ts"
import { type JobScope, type JobTypeModel, requireOptions } from "../definition/model.ts"
import { type Hub, usedHub } from "../maintenance/typeRuntime.ts"
import { addInScope } from "../operations/operations.ts"
import { type CronOptions, type CronSchedule, parseCronOptions } from "./options.ts"
import * as Row from "./row.ts"

/** A tick that is handled so late counts as missed: longer than a restart takes, shorter than most schedules' steps. */
const MAX_LATENESS_MILLIS = 60_000

/** Ticks that one transaction handles; the next one goes on. */
const MAX_OCCURRENCES_PER_TRANSACTION = 100

const RETRY_DELAY_MILLIS = 1_000

/** So often the row says that a process runs the schedule, and more often where little rest makes it begin anew. */
const MAX_HEARTBEAT_INTERVAL_MILLIS = 12 * 3_600_000
const HEARTBEATS_PER_WINDOW = 4
const MIN_HEARTBEAT_INTERVAL_MILLIS = 60_000
/** Who runs it and has not said so for so many times as long has not run it. */
const MAX_MISSED_HEARTBEATS = 2

const heartbeatInterval = ({ catchUpWindowMillis }: CronSchedule): number =>
  Math.max(MIN_HEARTBEAT_INTERVAL_MILLIS, Math.min(MAX_HEARTBEAT_INTERVAL_MILLIS, catchUpWindowMillis / HEARTBEATS_PER_WINDOW))

/** What a fiber remembers of its last turn. */
interface SchedulerState {
  /** What it has seen to; `undefined` before its first turn. */
  readonly watermarkMillis: number | undefined
  /** The last turn left ticks for the next one: they are not missed anew. */
  readonly isCatchingUp: boolean
}

/** Something that the log is told of once the turn is committed. */
interface LogEntry {
  readonly message: string
  readonly cause?: Cause.Cause<unknown> | undefined
  readonly isError?: boolean
}

interface IterationResult extends SchedulerState {
  /** When the fiber has something to do. */
  readonly wakeAtMillis: number
  readonly logEntries: ReadonlyArray<LogEntry>
  readonly observed: ObservedValue
}

const formatTime = (millis: number): string => DateTime.formatIso(DateTime.makeUnsafe(millis))

/** From where the ticks are to be seen to (2, 3), and what is to be told of it. */
const resolveStart = (
  schedule: CronSchedule,
  row: Row.Row | "damaged" | undefined,
  { watermarkMillis }: SchedulerState,
  now: number
): { readonly from: number; readonly warning?: string } => {
  if (row === undefined) return { from: now }
  const localWatermark = Math.min(watermarkMillis ?? now, now)
  if (row === "damaged") return { from: localWatermark, warning: "begins anew: what was written of it cannot be read" }
  if (row.identity !== schedule.identity) {
    return watermarkMillis === undefined
      ? { from: now, warning: `begins now: it was ${row.expression} (${row.timeZone}) before` }
      : { from: localWatermark }
  }
  // while a schedule is paused, and after that, its next tick says nothing
  if (row.isPaused) return { from: now }
  const furthest = Math.max(row.watermarkMillis, row.nextMillis ?? -Infinity)
  if (isBeyondReach(schedule.ticks, furthest, now)) {
    const problem = `its next tick was said to be ${formatTime(furthest)}, which it cannot reach from ${formatTime(now)}`
    return { from: localWatermark, warning: `begins now: ${problem}, so a clock was wrong` }
  }
  // also for who ran it all the time, as far as it knows: its machine slept, or its clock was set
  const minGapMillis = watermarkMillis === undefined ? 0 : MAX_MISSED_HEARTBEATS * heartbeatInterval(schedule)
  if (now - row.heartbeatMillis > Math.max(minGapMillis, effectiveCatchUpWindow(schedule, row))) {
    return { from: now, warning: `begins now: no process ran it since ${formatTime(row.heartbeatMillis)}` }
  }
  // somebody whose clock is behind has let it begin now
  const wasRestarted = row.nextMillis === undefined && watermarkMillis !== undefined
  return { from: wasRestarted && now - row.watermarkMillis > CLOCK_DIFFERENCE_MILLIS ? now : row.watermarkMillis }
}

const effectiveCatchUpWindow = ({ catchUpWindowMillis, ticks }: CronSchedule, { watermarkMillis }: Row.Row): number => {
  const first = ticks.next(watermarkMillis)
  const second = first === undefined ? undefined : ticks.next(first)
  return Math.max(catchUpWindowMillis, second === undefined ? 0 : 2 * (second - first!))
}

interface DueOccurrences {
  /** The ticks that get a job. */
  readonly occurrences: ReadonlyArray<number>
  readonly watermarkMillis: number
  readonly hasMore: boolean
  readonly warning?: string
}

/** Which ticks get a job (4), and up to where all are seen to. */
const selectOccurrences = Effect.fnUntraced(function*(
  schedule: CronSchedule,
  from: number,
  now: number,
  isCatchingUp: boolean
): Effect.fn.Return<DueOccurrences> {
  if (schedule.missed === "all") {
    const start = isCatchingUp ? from : yield* startOfLatest(schedule.ticks, from, now, schedule.missedLimit)
    const occurrences = ticksBetween(schedule.ticks, start, now, MAX_OCCURRENCES_PER_TRANSACTION)
    const skipped = `ticks up to ${formatTime(start)} are left out: only the latest ${schedule.missedLimit} of those that were missed`
    return {
      occurrences,
      watermarkMillis: occurrences.at(-1) ?? start,
      hasMore: occurrences.length === MAX_OCCURRENCES_PER_TRANSACTION,
      ...start === from ? {} : { warning: `${skipped} are made up for` }
    }
  }
  const latest = latestTick(schedule.ticks, now)
  if (latest === undefined || latest <= from) return { occurrences: [], watermarkMillis: from, hasMore: false }
  const isLate = now - latest > MAX_LATENESS_MILLIS
  return { occurrences: isLate && schedule.missed === "skip" ? [] : [latest], watermarkMillis: latest, hasMore: false }
})

/** Adds the job of a tick, or tells why there is none (5). */
const addJob = (jobScope: JobScope, schedule: CronSchedule, occurrence: number): Effect.Effect<LogEntry | undefined> => {
  const toLogEntry = (cause: Cause.Cause<unknown>): LogEntry => ({
    message: `has no job for its tick ${occurrence} (${formatTime(occurrence)}): its data could not be had`,
    cause,
    isError: true
  })
  const data = Result.try({ try: () => schedule.makeData(occurrence), catch: (defect) => defect })
  if (Result.isFailure(data)) return Effect.succeed(toLogEntry(Cause.die(data.failure)))
  const added = Effect.withFiber(({ context }) =>
    addInScope(jobScope, [schedule.name, occurrence], data.success, { priority: schedule.priority, ifExists: "ignore" }, context)
  )
  return Effect.match(added, { onFailure: (error) => toLogEntry(Cause.fail(error)), onSuccess: () => undefined })
}

/** One transaction: handles what is due. */
const runIteration = Effect.fnUntraced(function*(jobScope: JobScope, schedule: CronSchedule, state: SchedulerState, observed: ObservedValue) {
  const now = jobScope.tx.timeMillis
  const stored = yield* Row.read(jobScope, schedule.name)
  const isFirst = state.watermarkMillis === undefined
  // a row that is gone was removed (6)
  if (stored === undefined && !isFirst) return { ...state, wakeAtMillis: now + heartbeatInterval(schedule), logEntries: [], observed }
  const { from, warning } = resolveStart(schedule, stored, state, now)
  const row = stored === "damaged" ? undefined : stored
  const isPaused = row?.isPaused === true
  const due: DueOccurrences = isPaused
    ? { occurrences: [], watermarkMillis: from, hasMore: false }
    : yield* selectOccurrences(schedule, from, now, state.isCatchingUp)
  const logEntries: Array<LogEntry> = [warning, due.warning].flatMap((message) => message === undefined ? [] : [{ message }])
  const requests = row?.requestedRuns ?? []
  const isHandled = (occurrence: number) => occurrence === row?.lastMillis && occurrence <= row.watermarkMillis
  for (const occurrence of [...requests, ...due.occurrences.filter((occurrence) => !isHandled(occurrence))]) {
    const failure = yield* addJob(jobScope, schedule, occurrence)
    if (failure !== undefined) logEntries.push(failure)
  }
  const nextMillis = schedule.ticks.next(due.hasMore ? due.watermarkMillis : Math.max(due.watermarkMillis, now))
  if (row === undefined || needsWrite(schedule, row, isFirst, due, from, now)) {
    Row.write(jobScope, schedule.name, {
      identity: schedule.identity,
      expression: schedule.text,
      timeZone: schedule.timeZone,
      watermarkMillis: due.watermarkMillis,
      lastMillis: due.occurrences.at(-1) ?? row?.lastMillis,
      nextMillis,
      heartbeatMillis: now,
      isPaused,
      requestedRuns: []
    })
  }
  const wakeAtMillis = Math.min(now + heartbeatInterval(schedule), isPaused ? Infinity : nextMillis ?? Infinity)
  return { watermarkMillis: due.watermarkMillis, isCatchingUp: due.hasMore, wakeAtMillis, logEntries, observed }
})

/** Whether a turn has something to write. What another expression wrote stays until there is something to handle (3). */
const needsWrite = (schedule: CronSchedule, row: Row.Row, isFirst: boolean, due: DueOccurrences, from: number, now: number): boolean => {
  if (row.requestedRuns.length > 0) return true
  if (row.identity !== schedule.identity) return isFirst || due.watermarkMillis !== from
  if (Math.abs(now - row.heartbeatMillis) >= heartbeatInterval(schedule)) return true
  return !row.isPaused && (due.watermarkMillis !== row.watermarkMillis || row.nextMillis === undefined)
}

const scheduleWatches = new WeakMap<Hub, SharedWatch>()

/** The bell of a type's schedules, made when the first one is run. */
const getScheduleWatch = (runtime: Hub): SharedWatch => {
  let watch = scheduleWatches.get(runtime)
  if (watch === undefined) {
    watch = new SharedWatch(runtime.tenant, runtime.tenant.scope, runtime.keys.schedulesWatchKey)
    scheduleWatches.set(runtime, watch)
    runtime.bells.push(watch)
  }
  return watch
}

/** Runs a schedule for ever. */
const runCron = (runtime: Hub, model: JobTypeModel, schedule: CronSchedule): Effect.Effect<never> => {
  const watch = getScheduleWatch(runtime)
  const label = `jobs of type ${render(model.type)}: the schedule ${render(schedule.name)}`
  let state: SchedulerState = { watermarkMillis: undefined, isCatchingUp: false }
  const log = ({ cause, isError, message }: LogEntry) => (isError === true ? logError : logWarning)(`${label} ${message}`, cause)
  const step = Effect.suspend(() => {
    const observe = watch.beginRead()
    const body = Effect.flatMap(CurrentAttempt, (tx) =>
      Effect.flatMap(
        tx.get(runtime.keys.schedulesWatchKey, true),
        (value) => runIteration({ model, tx, keys: runtime.keys }, schedule, state, observe(value))
      ))
    return transact(runtime.tenant, body)
  })
  const waitForWork = ({ isCatchingUp, observed, wakeAtMillis }: IterationResult) =>
    isCatchingUp ? Effect.void : Effect.raceFirst(sleepUntil(wakeAtMillis), watch.awaitChange(observed))
  const iteration = Effect.flatMap(step, (result: IterationResult) => {
    state = result
    return Effect.andThen(Effect.forEach(result.logEntries, log, { discard: true }), waitForWork(result))
  })
  return Effect.forever(
    Effect.catchCause(
      iteration,
      (cause) => Effect.andThen(logError(`${label} failed, trying again`, cause), Effect.sleep(RETRY_DELAY_MILLIS))
    )
  )
}

export const layerCron = (
  model: JobTypeModel,
  name: string,
  input: CronOptions<any>
): Layer.Layer<never, InvalidOption, Tenant> =>
  Layer.effectDiscard(Effect.gen(function*() {
    const runtime = yield* usedHub(model)
    const options = yield* requireOptions(model, input)
    const schedule = yield* Effect.fromResult(parseCronOptions(model, name, options))
    const label = `jobs of type ${render(model.type)}: the schedule ${render(name)}`
    const run = Effect.interruptible(keepRunning("jobs", label, runCron(runtime, model, schedule)))
    yield* Effect.forkIn(run, yield* forkTenantScope(runtime.tenant))
  }))
