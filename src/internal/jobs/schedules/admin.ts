/**
 * Admin operations on schedules. They are transaction effects on the stored row, so they work in any process, whether
 * or not it runs the schedule.
 */
import * as Effect from "effect/Effect"
import type { Transaction } from "../../../Transaction.ts"
import { InvalidOption, ScheduleNotFound } from "../definition/errors.ts"
import { SchedulesWatch } from "../definition/layout.ts"
import { type JobScope, type JobTypeModel, validateElement, withJobScope } from "../definition/model.ts"
import { deferredWrites } from "../storage/deferredWrites.ts"
import { tryLoad } from "../storage/indexes.ts"
import { type Row, Schedules } from "./row.ts"

/**
 * Maximum number of requested runs whose jobs have not been added yet. Reaching the limit suggests that no process runs
 * the schedule.
 */
const MAX_PENDING_RUNS = 100

type ScheduleError = ScheduleNotFound | InvalidOption

/** Runs `use` on the row of an existing schedule, and notifies the processes that run the schedule. */
const withSchedule = <A>(
  model: JobTypeModel,
  name: string,
  use: (jobScope: JobScope, row: Row) => Effect.Effect<A, InvalidOption>
): Effect.Effect<A, ScheduleError, Transaction> =>
  withJobScope(model, (jobScope): Effect.Effect<A, ScheduleError> => {
    const notFound = Effect.suspend(() => Effect.fail(new ScheduleNotFound({ type: model.type, name: String(name) })))
    if (typeof name !== "string" || validateElement(name) !== undefined) return notFound
    return Effect.flatMap(
      Schedules.of(jobScope.keys).get(jobScope.tx, [name]),
      (row): Effect.Effect<A, ScheduleError> => {
        if (row === undefined) return notFound
        return Effect.tap(
          use(jobScope, row),
          () => Effect.sync(() => deferredWrites(jobScope.tx).notify(SchedulesWatch.prefixOf(jobScope.keys)))
        )
      }
    )
  })

const updateRow = (
  model: JobTypeModel,
  name: string,
  update: (row: Row, nowMillis: number) => Row
): Effect.Effect<void, ScheduleError, Transaction> =>
  withSchedule(
    model,
    name,
    ({ keys, tx }, row) => Effect.sync(() => Schedules.of(keys).set(tx, [name], update(row, tx.timeMillis)))
  )

/** Returns the row of a schedule that restarts at `nowMillis`, with nothing to catch up. */
const restartAt = (row: Row, nowMillis: number): Row => ({
  ...row,
  watermarkMillis: nowMillis,
  nextMillis: undefined,
  heartbeatMillis: nowMillis
})

export const pause = (model: JobTypeModel, name: string) =>
  updateRow(model, name, (row) => ({ ...row, isPaused: true }))

export const resume = (model: JobTypeModel, name: string) =>
  updateRow(model, name, (row, now) => row.isPaused ? { ...restartAt(row, now), isPaused: false } : row)

export const reset = (model: JobTypeModel, name: string) =>
  updateRow(model, name, (row, now) => ({ ...restartAt(row, now), requestedRuns: [] }))

export const remove = (model: JobTypeModel, name: string): Effect.Effect<void, ScheduleError, Transaction> =>
  withSchedule(model, name, ({ keys, tx }) => Effect.sync(() => Schedules.of(keys).clear(tx, [name])))

export const run = (
  model: JobTypeModel,
  name: string
): Effect.Effect<readonly [name: string, millis: number], ScheduleError, Transaction> =>
  withSchedule(model, name, (jobScope, row) => {
    if (row.requestedRuns.length >= MAX_PENDING_RUNS) {
      const problem =
        `refers to a schedule that already has ${MAX_PENDING_RUNS} requested runs waiting. Check that a process runs the schedule`
      return Effect.fail(new InvalidOption({ type: model.type, option: "name", problem }))
    }
    return Effect.map(nextFreeRunTime(jobScope, name, row), (millis) => {
      Schedules.of(jobScope.keys).set(jobScope.tx, [name], { ...row, requestedRuns: [...row.requestedRuns, millis] })
      return [name, millis] as const
    })
  })

/**
 * Returns the time to use in the job id of a requested run. It is the first millisecond, starting from now, that meets
 * three conditions: it is later than all earlier requests, it is not the next occurrence, and no job has it in its id.
 */
const nextFreeRunTime = Effect.fnUntraced(
  function*(jobScope: JobScope, name: string, { nextMillis, requestedRuns }: Row) {
    let millis = Math.max(jobScope.tx.timeMillis, 1 + (requestedRuns.at(-1) ?? -Infinity))
    while (millis === nextMillis || (yield* tryLoad(jobScope, [name, millis])) !== undefined) millis++
    return millis
  }
)
