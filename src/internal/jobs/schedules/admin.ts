/**
 * Lets an operator pause, resume, reset, remove or trigger a cron schedule. The operations only change the schedule's
 * stored row, so they work in any process. Even `run` adds no job: it stores a request for a process that runs the
 * schedule, because only that has the code for the job's data.
 */
import * as Effect from "effect/Effect"
import { RefusedByTarget } from "../../base/diagnostics/invalidOption.ts"
import { NameNotFound } from "../../base/diagnostics/nameNotFound.ts"
import { recurrenceOfIdentity } from "../../base/recurrence/cronExpression.ts"
import { MAX_CLOCK_SKEW_MILLIS } from "../../base/recurrence/missed.ts"
import { isOccurrence } from "../../base/recurrence/occurrences.ts"
import type { InvalidOption } from "../definition/errors.ts"
import { SchedulesWatch } from "../definition/layout.ts"
import { jobOperation, type JobScope, validateElement } from "../definition/model.ts"
import { deferredWrites } from "../storage/deferredWrites.ts"
import { tryLoad } from "../storage/load.ts"
import { type Row, Schedules } from "../storage/scheduleRow.ts"
import { findRefusal, findRisk } from "./backfill.ts"

/**
 * Maximum number of requested runs whose jobs have not been added yet. Reaching the limit suggests that no process runs
 * the schedule.
 */
const MAX_PENDING_RUNS = 100

const readRow = Effect.fnUntraced(function*({ keys, model, tx }: JobScope, name: string) {
  const row = validateElement(name) === undefined ? yield* Schedules.of(keys).get(tx, [name]) : undefined
  return row ?? (yield* new NameNotFound({ kind: "schedule", type: model.type, missing: JSON.stringify(name) }))
})

/** Declares an operation on the row of an existing schedule, which notifies the processes that run the schedule. */
const onSchedule = <A>(use: (jobScope: JobScope, name: string, row: Row) => Effect.Effect<A, InvalidOption>) =>
  jobOperation(Effect.fnUntraced(function*(jobScope, name: string) {
    const result = yield* use(jobScope, name, yield* readRow(jobScope, name))
    deferredWrites(jobScope.tx).notify(SchedulesWatch.prefixOf(jobScope.keys))
    return result
  }))

const updateRow = (update: (row: Row, nowMillis: number) => Row) =>
  onSchedule(({ keys, tx }, name, row) =>
    Effect.sync(() => Schedules.of(keys).set(tx, [name], update(row, tx.timeMillis)))
  )

/**
 * Returns a row in which all occurrences up to now count as handled (`watermarkMillis`), so that missed ones get no
 * job. During a deploy, old processes may still run the schedule's previous cron expressions (`displaced`). Those skip
 * their missed occurrences too, and their `overdueMillis` moves on, so that the new heartbeat does not retire them.
 */
const skipMissed = (row: Row, nowMillis: number): Row => ({
  ...row,
  sinceMillis: nowMillis,
  watermarkMillis: nowMillis,
  nextMillis: undefined,
  heartbeatMillis: nowMillis,
  displaced: row.displaced?.map(({ identity, overdueMillis, watermarkMillis }) => ({
    identity,
    sinceMillis: Math.max(watermarkMillis, nowMillis),
    watermarkMillis: Math.max(watermarkMillis, nowMillis),
    overdueMillis: Math.max(overdueMillis, nowMillis + MAX_CLOCK_SKEW_MILLIS)
  }))
})

export const pause = updateRow((row) => ({ ...row, isPaused: true }))

export const resume = updateRow((row, now) => row.isPaused ? { ...skipMissed(row, now), isPaused: false } : row)

/** Skips the missed occurrences and drops the requested runs. A paused schedule stays paused. */
export const reset = updateRow((row, now) => ({ ...skipMissed(row, now), requestedRuns: [] }))

export const countRequestedRuns = jobOperation((jobScope, name: string) =>
  Effect.map(readRow(jobScope, name), ({ requestedRuns }) => requestedRuns.length)
)

export const remove = onSchedule(({ keys, tx }, name) => Effect.sync(() => Schedules.of(keys).clear(tx, [name])))

/** Returns whether a run with this time in its id is waiting, or has got its job. */
const isTaken = (jobScope: JobScope, name: string, row: Row, millis: number): Effect.Effect<boolean> =>
  row.requestedRuns.includes(millis) || row.lastJobMillis === millis
    ? Effect.succeed(true)
    : Effect.map(tryLoad(jobScope, [name, millis]), (job) => job !== undefined)

const isRegular = ({ identity, nextMillis }: Row, millis: number): boolean => {
  const recurrence = recurrenceOfIdentity(identity)
  return millis === nextMillis || (recurrence !== undefined && isOccurrence(recurrence, millis))
}

/**
 * Returns the time for the job id of an immediate run. It is the first millisecond, starting from now, that meets three
 * conditions: it is later than all earlier requests, it is not an occurrence, and no job has it in its id.
 */
const findFreeTime = Effect.fnUntraced(function*(jobScope: JobScope, name: string, row: Row) {
  let millis = Math.max(jobScope.tx.timeMillis, Math.max(...row.requestedRuns) + 1)
  while (isRegular(row, millis) || (yield* isTaken(jobScope, name, row, millis))) millis++
  return millis
})

/** Returns a `requestedAt` for a new run. It changes nothing. */
export const readFreeTime = jobOperation((jobScope, name: string) =>
  Effect.flatMap(readRow(jobScope, name), (row) => findFreeTime(jobScope, name, row))
)

export interface RunOptions {
  /** The past occurrence to run, in epoch milliseconds. Without it, the run is an extra one. */
  readonly at: number | undefined
  /** The time for the id of an extra run. A second request with the same time adds no run. */
  readonly requestedAt?: number | undefined
  readonly force: boolean
}

/** Requests a run, and returns the id of its future job. An occurrence that may already have run needs `force`. */
export const run = ({ at, force, requestedAt }: RunOptions) =>
  onSchedule(Effect.fnUntraced(function*(jobScope, name, row) {
    const refuse = (option: string, problem: string) =>
      new RefusedByTarget({ type: jobScope.model.type, option, problem })
    const { requestedRuns } = row
    if (requestedAt !== undefined) {
      if (at !== undefined || isRegular(row, requestedAt)) {
        return yield* refuse("requestedAt", "is only for an extra run. To run an occurrence, pass only `at`")
      }
      if (yield* isTaken(jobScope, name, row, requestedAt)) return [name, requestedAt] as const
    }
    if (at !== undefined) {
      const problem = yield* findRefusal(jobScope, name, row, at)
      if (problem !== undefined) return yield* refuse("at", problem)
      const risk = force ? undefined : yield* findRisk(jobScope, name, row, at)
      if (risk !== undefined) return yield* refuse("force", `is required. ${risk}`)
    }
    if (requestedRuns.length >= MAX_PENDING_RUNS) {
      return yield* refuse(
        "name",
        `refers to a schedule that already has ${MAX_PENDING_RUNS} requested runs waiting. Check that a process runs the schedule and its jobs`
      )
    }
    const millis = at ?? requestedAt ?? (yield* findFreeTime(jobScope, name, row))
    Schedules.of(jobScope.keys).set(jobScope.tx, [name], { ...row, requestedRuns: [...requestedRuns, millis] })
    return [name, millis] as const
  }))

/** Returns the warning for a run that only `force` allows. It changes nothing. */
export const warnOfRun = ({ at, force }: RunOptions) =>
  jobOperation(Effect.fnUntraced(function*(jobScope, name: string) {
    if (at === undefined || !force) return undefined
    const row = yield* readRow(jobScope, name)
    if ((yield* findRefusal(jobScope, name, row, at)) !== undefined) return undefined
    const risk = yield* findRisk(jobScope, name, row, at)
    return risk && `${risk}.`
  }))
