/** Admin operations on schedules. They work without the definition of the job type. */
import type * as DateTime from "effect/DateTime"
import * as Effect from "effect/Effect"
import type { Transaction } from "../../../Transaction.ts"
import type * as Tuple from "../../../Tuple.ts"
import type { Page } from "../../encoding/page.ts"
import type { ScheduleNotFound } from "../../jobs/definition/errors.ts"
import { type JobTypeModel } from "../../jobs/definition/model.ts"
import * as ScheduleAdmin from "../../jobs/schedules/admin.ts"
import { Schedules } from "../../jobs/schedules/row.ts"
import { isIntact } from "../../table/table.ts"
import { CurrentAttempt } from "../../transaction/service.ts"
import type { InvalidOption, JobTypeLookupError } from "./errors.ts"
import { MAX_SCHEDULES_PER_PAGE, withExistingType } from "./jobTypes.ts"
import * as Pagination from "./pagination.ts"
import { type ElementRow, toElementRow } from "./problem.ts"
import { toOptionalDateTime } from "./values.ts"

/**
 * A schedule, as returned by `Admin.schedules.list`.
 *
 * @since 0.1.0
 * @category models
 */
export interface ScheduleRow {
  /** The job type of the jobs that the schedule adds. */
  readonly type: ElementRow
  readonly name: string
  /** The cron expression, as it was written. */
  readonly cron: string
  readonly timeZone: string
  readonly isPaused: boolean
  /** The last occurrence that was processed, or `undefined` before the first one. */
  readonly lastOccurrence: DateTime.Utc | undefined
  /** The next occurrence, or `undefined` while paused. A time in the past means that no process runs the schedule. */
  readonly nextOccurrence: DateTime.Utc | undefined
}

export const listSchedules = Effect.fnUntraced(function*(
  type: Tuple.Element,
  input?: Pagination.ListOptions
): Effect.fn.Return<Page<ScheduleRow>, JobTypeLookupError, Transaction> {
  const options = yield* Pagination.validateOptions(input)
  const limit = yield* Pagination.validateLimit(options.limit, MAX_SCHEDULES_PER_PAGE, MAX_SCHEDULES_PER_PAGE)
  const tx = yield* CurrentAttempt
  return yield* withExistingType(type, () =>
    Effect.gen(function*() {
      yield* Pagination.decodeCursorBytes(options.cursor)
      const { cursor, items } = yield* Schedules.in(tx.prefix, [type]).page(tx, { cursor: options.cursor, limit })
      return {
        items: items.filter(isIntact).map(({ key: [name], value: row }): ScheduleRow => ({
          type: toElementRow(type),
          name,
          cron: row.expression,
          timeZone: row.timeZone,
          isPaused: row.isPaused,
          lastOccurrence: toOptionalDateTime(row.lastMillis),
          nextOccurrence: row.isPaused ? undefined : toOptionalDateTime(row.nextMillis)
        })),
        cursor
      }
    }))
})

const scheduleOperation =
  <A>(use: (model: JobTypeModel, name: string) => Effect.Effect<A, ScheduleNotFound | InvalidOption, Transaction>) =>
  (type: Tuple.Element, name: string): Effect.Effect<A, ScheduleNotFound | JobTypeLookupError, Transaction> =>
    withExistingType(type, (model) => use(model, name))

export const pauseSchedule = scheduleOperation(ScheduleAdmin.pause)
export const resumeSchedule = scheduleOperation(ScheduleAdmin.resume)
export const resetSchedule = scheduleOperation(ScheduleAdmin.reset)
export const removeSchedule = scheduleOperation(ScheduleAdmin.remove)
export const runSchedule = scheduleOperation(ScheduleAdmin.run)
