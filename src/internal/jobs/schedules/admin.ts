/**
 * Admin operations on schedules. They are transaction effects on the stored row, so they work in any process, whether
 * or not it runs the schedule.
 */
import * as Effect from "effect/Effect"
import type { Transaction } from "../../../Transaction.ts"
import * as Tuple from "../../../Tuple.ts"
import { InvalidOption, ScheduleNotFound } from "../definition/errors.ts"
import { type JobScope, type JobTypeModel, validateElement, withJobScope } from "../definition/model.ts"
import { deferredWrites } from "../storage/deferredWrites.ts"
import { tryLoad } from "../storage/indexes.ts"
import * as Row from "./row.ts"

/**
 * Maximum number of requested runs whose jobs have not been added yet. Reaching the limit suggests that no process runs
 * the schedule.
 */
const MAX_PENDING_RUNS = 100

/** A page of stored schedules. `next` is the key at which the next page begins, or `undefined` on the last page. */
interface SchedulePage {
  readonly items: ReadonlyArray<{ readonly name: string; readonly row: Row.Row }>
  readonly next: Uint8Array | undefined
}

/** Reads up to `limit` schedules in name order, starting at the key `begin`. Skips rows that cannot be decoded. */
export const list = (
  model: JobTypeModel,
  { begin, limit }: { readonly begin?: Uint8Array; readonly limit: number }
): Effect.Effect<SchedulePage, never, Transaction> =>
  withJobScope(model, ({ keys, tx }) => {
    const range = Tuple.range([], keys.schedules)
    return Effect.map(tx.getRange(begin ?? range.begin, range.end, { limit: limit + 1, snapshot: true }), (rows) => ({
      items: rows.slice(0, limit).flatMap(({ key, value }) => {
        const name = keys.lastElement(key, keys.schedules)
        const row = Row.decode(value)
        return typeof name === "string" && typeof row === "object" ? [{ name, row }] : []
      }),
      next: rows[limit]?.key
    }))
  })

type ScheduleError = ScheduleNotFound | InvalidOption

/** Runs `use` on the row of an existing schedule, and notifies the processes that run the schedule. */
const withSchedule = <A>(
  model: JobTypeModel,
  name: string,
  use: (jobScope: JobScope, row: Row.Row) => Effect.Effect<A, InvalidOption>
): Effect.Effect<A, ScheduleError, Transaction> =>
  withJobScope(model, (jobScope): Effect.Effect<A, ScheduleError> => {
    const notFound = Effect.suspend(() => Effect.fail(new ScheduleNotFound({ type: model.type, name: String(name) })))
    if (typeof name !== "string" || validateElement(name) !== undefined) return notFound
    return Effect.flatMap(Row.read(jobScope, name), (row): Effect.Effect<A, ScheduleError> => {
      if (typeof row !== "object") return notFound
      return Effect.tap(use(jobScope, row), () =>
        Effect.sync(() => deferredWrites(jobScope.tx).notify(jobScope.keys.schedulesWatchKey)))
    })
  })

const updateRow = (
  model: JobTypeModel,
  name: string,
  update: (row: Row.Row, nowMillis: number) => Row.Row
): Effect.Effect<void, ScheduleError, Transaction> =>
  withSchedule(
    model,
    name,
    (jobScope, row) => Effect.sync(() => Row.write(jobScope, name, update(row, jobScope.tx.timeMillis)))
  )

/** Returns the row of a schedule that restarts at `nowMillis`, with nothing to catch up. */
const restartAt = (row: Row.Row, nowMillis: number): Row.Row => ({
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
  withSchedule(model, name, ({ keys, tx }) => Effect.sync(() => tx.clear(keys.schedule(name))))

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
      Row.write(jobScope, name, { ...row, requestedRuns: [...row.requestedRuns, millis] })
      return [name, millis] as const
    })
  })

/**
 * Returns the time to use in the job id of a requested run. It is the first millisecond, starting from now, that meets
 * three conditions: it is later than all earlier requests, it is not the next occurrence, and no job has it in its id.
 */
const nextFreeRunTime = Effect.fnUntraced(
  function*(jobScope: JobScope, name: string, { nextMillis, requestedRuns }: Row.Row) {
    let millis = Math.max(jobScope.tx.timeMillis, 1 + (requestedRuns.at(-1) ?? -Infinity))
    while (millis === nextMillis || (yield* tryLoad(jobScope, [name, millis])) !== undefined) millis++
    return millis
  }
)
