/** Lists schedules with their times in milliseconds, for comparison with the test clock. */
import { Effect } from "effect"
import { Admin, Tenant, type Tuple } from "effect-dgen"
import type { ScheduleRow } from "../../src/internal/tools/admin/jobs/schedules.ts"

const toListedSchedule = (
  { cron, isPaused, lastOccurrenceAt, name, nextOccurrenceAt, timeZone }: ScheduleRow
) => ({
  name,
  cron,
  timeZone,
  isPaused,
  lastMillis: lastOccurrenceAt?.epochMilliseconds,
  nextMillis: nextOccurrenceAt?.epochMilliseconds
})

export type ListedSchedule = ReturnType<typeof toListedSchedule>

/** Returns the schedules of a job type. A type that is not stored yet has none. */
export const listSchedules = (type: Tuple.Element) =>
  Tenant.transact(Admin.schedules.list(type)).pipe(
    Effect.map(({ items }) => items.map(toListedSchedule)),
    Effect.catchTag("NameNotFound", () => Effect.succeed<Array<ListedSchedule>>([]))
  )
