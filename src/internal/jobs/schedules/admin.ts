/**
 * Lets an operator pause, resume, reset, remove or trigger a cron schedule. The operations only change the schedule's
 * stored row, so they work in any process. Even `run` adds no job: it stores a request for a process that runs the
 * schedule, because only that has the code for the job's data.
 */
import * as Effect from "effect/Effect"
import { RefusedByTarget } from "../../base/diagnostics/invalidOption.ts"
import { NameNotFound } from "../../base/diagnostics/nameNotFound.ts"
import { MAX_CLOCK_SKEW_MILLIS } from "../../base/recurrence/missed.ts"
import type { InvalidOption } from "../definition/errors.ts"
import { SchedulesWatch } from "../definition/layout.ts"
import { jobOperation, type JobScope, validateElement } from "../definition/model.ts"
import { deferredWrites } from "../storage/deferredWrites.ts"
import { tryLoad } from "../storage/indexes.ts"
import { type Row, Schedules } from "./row.ts"

/**
 * Maximum number of requested runs whose jobs have not been added yet. Reaching the limit suggests that no process runs
 * the schedule.
 */
const MAX_PENDING_RUNS = 100

/** Declares an operation on the row of an existing schedule, which notifies the processes that run the schedule. */
const onSchedule = <A>(use: (jobScope: JobScope, name: string, row: Row) => Effect.Effect<A, InvalidOption>) =>
  jobOperation(Effect.fnUntraced(function*(jobScope, name: string) {
    const { keys, model, tx } = jobScope
    const row = validateElement(name) === undefined ? yield* Schedules.of(keys).get(tx, [name]) : undefined
    if (row === undefined) {
      return yield* new NameNotFound({ kind: "schedule", type: model.type, missing: JSON.stringify(name) })
    }
    const result = yield* use(jobScope, name, row)
    deferredWrites(tx).notify(SchedulesWatch.prefixOf(keys))
    return result
  }))

const updateRow = (update: (row: Row, nowMillis: number) => Row) =>
  onSchedule(({ keys, tx }, name, row) =>
    Effect.sync(() => Schedules.of(keys).set(tx, [name], update(row, tx.timeMillis)))
  )

/**
 * Returns the row of a schedule that restarts at `nowMillis`. All earlier occurrences count as handled, also those of
 * the previous cron expressions (`displaced`), which old processes may still run.
 */
const restartAt = (row: Row, nowMillis: number): Row => ({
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

export const resume = updateRow((row, now) => row.isPaused ? { ...restartAt(row, now), isPaused: false } : row)

export const reset = updateRow((row, now) => ({ ...restartAt(row, now), requestedRuns: [] }))

export const remove = onSchedule(({ keys, tx }, name) => Effect.sync(() => Schedules.of(keys).clear(tx, [name])))

/**
 * The job id of a requested run has the first millisecond, starting from now, that meets three conditions: it is later than
 * all earlier requests, it is not the next occurrence, and no job has it in its id.
 */
export const run = onSchedule(Effect.fnUntraced(function*(jobScope, name, row) {
  const { nextMillis, requestedRuns } = row
  if (requestedRuns.length >= MAX_PENDING_RUNS) {
    const problem =
      `refers to a schedule that already has ${MAX_PENDING_RUNS} requested runs waiting. Check that a process runs the schedule and its jobs`
    return yield* new RefusedByTarget({ type: jobScope.model.type, option: "name", problem })
  }
  const lastRequest = requestedRuns.at(-1) ?? -Infinity
  let millis = Math.max(jobScope.tx.timeMillis, lastRequest + 1)
  while (millis === nextMillis || (yield* tryLoad(jobScope, [name, millis])) !== undefined) millis++
  Schedules.of(jobScope.keys).set(jobScope.tx, [name], { ...row, requestedRuns: [...requestedRuns, millis] })
  return [name, millis] as const
}))
