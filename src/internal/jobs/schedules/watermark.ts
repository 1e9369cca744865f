/**
 * Decides from which time a process continues a cron schedule, so that it neither repeats occurrences nor invents
 * missed ones. Usually that is the _watermark_ in the schedule's row, the time up to which all occurrences are handled.
 * This module deals with the cases in which the watermark cannot be trusted.
 *
 * For example, a deploy changes a daily schedule to an hourly one at 15:30. The watermark is still midnight, so
 * continuing from it would treat 15 occurrences as missed that were never scheduled.
 *
 * During a rolling deploy, processes with the old and the new expression write the same row in turn. The row has the
 * `identity` (expression and time zone) of its latest writer, and the time of that write as its _heartbeat_. Its list
 * `displaced` keeps the progress of the other expressions. Each has handled its occurrences after `sinceMillis` and up
 * to `watermarkMillis`.
 *
 * 1. A schedule restarts from the current time, without catching up, in four cases: it has no row; the row does not
 *    know its expression and time zone; no process ran the schedule for `catchUpWindow`; or a wrong clock stored a next
 *    occurrence that is impossibly far ahead.
 * 2. A process that is already running the schedule continues from its own watermark if the row is damaged, or was
 *    written for another expression or with a wrong clock. During a rolling deploy that changes the expression, the old
 *    and the new expression therefore both fire, and a process with a wrong clock does not suppress the occurrences of
 *    the others.
 * 3. An expression that takes the row over keeps the watermark of the one that it displaces, so either can catch up
 *    after a restart. If two expressions share an occurrence, only the first to handle it adds a job.
 * 4. An expression that a deploy has replaced must not catch up if it returns much later, as in a rollback. Only the
 *    length of its absence tells it from one whose processes are briefly down. It is _overdue_ when its next occurrence
 *    has stayed unhandled beyond a grace period, and is _retired_ if another expression writes the row after that. A
 *    retired expression that returns logs which occurrences it skips.
 */
import { formatIsoTime } from "../../base/diagnostics/formatIsoTime.ts"
import { recurrenceOfIdentity } from "../../base/recurrence/cronExpression.ts"
import { exceedsClockSkew, MAX_CLOCK_SKEW_MILLIS } from "../../base/recurrence/missed.ts"
import type { Row } from "../storage/scheduleRow.ts"
import type { CronSchedule } from "./options.ts"

/** Maximum interval between heartbeats in the row, in milliseconds. A short `catchUpWindow` shortens the interval. */
const MAX_HEARTBEAT_INTERVAL_MILLIS = 12 * 3_600_000
export const HEARTBEATS_PER_WINDOW = 4
const MIN_HEARTBEAT_INTERVAL_MILLIS = 60_000
/**
 * Number of heartbeat intervals without a heartbeat after which even a running process treats the schedule as stopped.
 */
const MAX_MISSED_HEARTBEATS = 2

/** Maximum number of displaced expressions in a row. One that has restarted can appear more than once. */
const MAX_DISPLACED = 8

/** How much longer an expression may be absent if it alternates with another one, as in a rolling deploy. */
const DEPLOY_GRACE_MILLIS = 3_600_000

/** What a process remembers of its last iteration. */
export interface LocalProgress {
  /** The watermark of this process. It is `undefined` before the first iteration. */
  readonly watermarkMillis: number | undefined
  /** Whether the last iteration found the schedule paused or removed. */
  readonly wasInactive?: boolean
}

/** The time after which occurrences must be handled, and a warning if the schedule restarts. */
interface Start {
  readonly from: number
  /** If the restart leaves occurrences out, the time up to which all were handled. */
  readonly handledMillis?: number | undefined
  readonly warning?: string
}

export const heartbeatInterval = ({ catchUpWindowMillis }: CronSchedule): number =>
  Math.max(
    MIN_HEARTBEAT_INTERVAL_MILLIS,
    Math.min(MAX_HEARTBEAT_INTERVAL_MILLIS, catchUpWindowMillis / HEARTBEATS_PER_WINDOW)
  )

/** `stored` is `undefined` if the schedule has no row, and its `value` is `undefined` if the row is damaged. */
export const resolveStart = (
  schedule: CronSchedule,
  stored: { readonly value: Row | undefined } | undefined,
  local: LocalProgress,
  now: number
): Start => {
  const { watermarkMillis } = local
  if (stored === undefined) return { from: now }
  const row = stored.value
  const processWatermark = Math.min(watermarkMillis ?? now, now)
  if (row === undefined) {
    return { from: processWatermark, warning: "was restarted because its stored row cannot be read" }
  }
  if (row.identity !== schedule.identity) return resolveStartAfterOtherExpression(schedule, row, local, now)
  // The stored next occurrence is meaningless while the schedule is paused.
  if (row.isPaused) return { from: now }
  const furthest = Math.max(row.watermarkMillis, row.nextMillis ?? -Infinity)
  if (exceedsClockSkew(schedule.recurrence, furthest, now)) {
    const problem = `its stored next occurrence ${formatIsoTime(furthest)} is too far ahead of the current time ${
      formatIsoTime(now)
    }`
    return { from: processWatermark, warning: `was restarted because a clock was wrong: ${problem}` }
  }
  // The catch-up window also applies to a process that has been running the schedule all along, because its machine may
  // have slept or its clock may have jumped.
  const minGapMillis = watermarkMillis === undefined ? 0 : MAX_MISSED_HEARTBEATS * heartbeatInterval(schedule)
  if (now - row.heartbeatMillis > Math.max(minGapMillis, effectiveCatchUpWindow(schedule, row))) {
    return restartAfterGap(row, row.watermarkMillis, now)
  }
  // A process whose clock is behind may have restarted the schedule and stored a watermark in the past. Such a
  // watermark must not trigger a catch-up.
  const wasRestarted = row.nextMillis === undefined && watermarkMillis !== undefined
  return { from: wasRestarted && now - row.watermarkMillis > MAX_CLOCK_SKEW_MILLIS ? now : row.watermarkMillis }
}

/** Returns `catchUpWindow`, or twice the interval between the next two occurrences if that is longer. */
export const effectiveCatchUpWindow = (
  { catchUpWindowMillis, recurrence }: CronSchedule,
  { watermarkMillis }: Pick<Row, "watermarkMillis">
): number => {
  const first = recurrence.next(watermarkMillis)
  const second = first === undefined ? undefined : recurrence.next(first)
  return Math.max(catchUpWindowMillis, second === undefined ? 0 : 2 * (second - first!))
}

const restartAfterGap = (row: Row, handledMillis: number, now: number): Start => ({
  from: now,
  handledMillis,
  warning: `was restarted because no process has run it since ${formatIsoTime(row.heartbeatMillis)}`
})

/** Like `resolveStart`, for a row that was written for another expression. */
const resolveStartAfterOtherExpression = (
  schedule: CronSchedule,
  row: Row,
  local: LocalProgress,
  now: number
): Start => {
  if (local.wasInactive) return { from: now }
  const own = findSavedProgress(schedule, row)
  if (local.watermarkMillis !== undefined) {
    const handledMillis = Math.max(local.watermarkMillis, own?.watermarkMillis ?? -Infinity)
    return { from: Math.min(handledMillis, now) }
  }
  // This expression was displaced but has not been retired, so it catches up.
  if (own !== undefined && own.overdueMillis > row.heartbeatMillis) {
    if (now - row.heartbeatMillis > effectiveCatchUpWindow(schedule, own)) {
      return restartAfterGap(row, own.watermarkMillis, now)
    }
    return { from: Math.min(own.watermarkMillis, now) }
  }
  // An occurrence that both expressions have must not be lost between the old process and the new one.
  const isShared = row.nextMillis !== undefined && isLatestOccurrence(schedule, row.nextMillis, now)
  const from = isShared ? row.nextMillis - 1 : now
  const warning = `was restarted because its expression changed from ${row.expression} (${row.timeZone})`
  return { from, handledMillis: own?.watermarkMillis, warning }
}

/** Returns the progress of this process's expression, if another expression has displaced it from the row. */
const findSavedProgress = (schedule: CronSchedule, row: Row | undefined) =>
  row?.displaced?.find(({ identity }) => identity === schedule.identity)

/** Returns the row's `sinceMillis` for a schedule that continues at `from`. */
export const runningSince = (schedule: CronSchedule, row: Row | undefined, from: number): number => {
  const own = row?.identity === schedule.identity ? row : findSavedProgress(schedule, row)
  return own === undefined || from > own.watermarkMillis ? from : Math.min(own.sinceMillis, from)
}

/** Returns a test for whether a due occurrence has been handled. Its job is no evidence, because it may have been removed. */
export const makeIsHandled = (schedule: CronSchedule, row: Row, now: number): (millis: number) => boolean => {
  const others = [row, ...row.displaced ?? []]
    .filter(({ identity }) => identity !== schedule.identity)
    .filter(({ watermarkMillis }) => watermarkMillis <= now + MAX_CLOCK_SKEW_MILLIS)
  return (millis) => {
    if (millis === row.lastMillis && millis <= row.watermarkMillis) return true
    return others
      .filter(({ sinceMillis, watermarkMillis }) => sinceMillis < millis && millis <= watermarkMillis)
      .some(({ identity }) => recurrenceOfIdentity(identity)?.next(millis - 1) === millis)
  }
}

const isLatestOccurrence = ({ recurrence }: CronSchedule, millis: number, now: number): boolean =>
  millis <= now && recurrence.next(millis - 1) === millis && (recurrence.next(millis) ?? Infinity) > now

/** Returns the time from which no process seems to run the row's expression any more. */
const overdueAt = ({ heartbeatMillis, nextMillis }: Row): number =>
  Math.max(heartbeatMillis, nextMillis ?? -Infinity) + MAX_CLOCK_SKEW_MILLIS

/** Returns the time at which a process that runs `schedule` must write the row, to retire an overdue expression. */
export const nextOverdueMillis = (schedule: CronSchedule, row: Row): number => {
  if (row.isPaused) return Infinity
  if (row.identity !== schedule.identity) return overdueAt(row)
  const { displaced = [] } = row
  return Math.min(
    ...displaced.map(({ overdueMillis }) => overdueMillis).filter((millis) => millis > row.heartbeatMillis)
  )
}

/** Returns the displaced expressions, latest first, when `schedule` continues at `from` and writes the row. */
export const nextDisplacedList = (schedule: CronSchedule, row: Row, from: number): Row["displaced"] => {
  if (row.identity === schedule.identity && row.displaced === undefined) return undefined
  const { displaced = [], identity, sinceMillis, watermarkMillis } = row
  // An expression that is new to the row is meant to replace the one that it finds, which therefore gets no extra time.
  const graceMillis = findSavedProgress(schedule, row) === undefined ? 0 : DEPLOY_GRACE_MILLIS
  const entries = [
    { identity, sinceMillis, watermarkMillis, overdueMillis: overdueAt(row) + graceMillis },
    ...displaced
  ]
  const own = entries.find((entry) => entry.identity === schedule.identity)
  // The other expressions must still know what this one had handled before a restart.
  const keepsOwn = own !== undefined && own.sinceMillis < own.watermarkMillis && own.watermarkMillis < from
  return entries.filter((entry) => keepsOwn || entry !== own).slice(0, MAX_DISPLACED)
}
