/**
 * Decides whether an operator may _backfill_ a past occurrence of a schedule, that is, request the job that it never
 * got, such as the export of a night with an outage. The danger is that the work is done twice. The store has no list
 * of the occurrences that got a job, so only the job itself is evidence, until it is removed.
 *
 * `findRefusal` finds what rules a backfill out, and `findRisk` the doubts that the operator can override with `force`.
 * In the schedule's stored `row`, `identity` is the normalized cron expression, `displaced` lists its earlier
 * expressions, and all occurrences up to `watermarkMillis` have been handled.
 */
import * as Effect from "effect/Effect"
import { formatIsoTime } from "../../base/diagnostics/formatIsoTime.ts"
import { recurrenceOfIdentity } from "../../base/recurrence/cronExpression.ts"
import { latestDue } from "../../base/recurrence/missed.ts"
import { catchUpStart, isOccurrence, latestOccurrence, type RecurrenceRule } from "../../base/recurrence/occurrences.ts"
import { allReads } from "../../base/runtime/eager.ts"
import type { JobScope } from "../definition/model.ts"
import { tryLoad } from "../storage/load.ts"
import { DeadRetention, readRetention } from "../storage/manifest.ts"
import type { Row } from "../storage/scheduleRow.ts"

/** Returns whether a process that ran the schedule now would give a past occurrence its job. */
const willCatchUp = (
  recurrence: RecurrenceRule,
  row: Row,
  occurrenceMillis: number,
  now: number
): Effect.Effect<boolean> => {
  const { heartbeatMillis, isPaused, missed, missedLimit, watermarkMillis, windowMillis } = row
  if (isPaused || occurrenceMillis <= watermarkMillis || now - heartbeatMillis > windowMillis) {
    return Effect.succeed(false)
  }
  if (missed === "all") {
    return Effect.map(catchUpStart(recurrence, watermarkMillis, now, missedLimit), (start) => occurrenceMillis > start)
  }
  const latest = latestDue(recurrence, missed, watermarkMillis, now)
  return Effect.succeed(latest?.millis === occurrenceMillis && latest.shouldRun)
}

/** Returns why a time cannot be backfilled even with `force`, as a text that follows the option's name. */
export const findRefusal = Effect.fnUntraced(function*(
  jobScope: JobScope,
  name: string,
  row: Row,
  occurrenceMillis: number
): Effect.fn.Return<string | undefined> {
  const now = jobScope.tx.timeMillis
  const time = formatIsoTime(occurrenceMillis)
  const expression = `${row.expression} (${row.timeZone})`
  const recurrence = recurrenceOfIdentity(row.identity)
  if (recurrence === undefined) {
    return `cannot be checked, because this process cannot interpret ${expression}. Use the application's version of Node.js`
  }
  if (!isOccurrence(recurrence, occurrenceMillis)) {
    const nearest = [latestOccurrence(recurrence, occurrenceMillis), recurrence.next(occurrenceMillis)].filter((at) =>
      at !== undefined
    )
    return `must be an occurrence of ${expression}, not ${time}. The nearest are ${
      nearest.map(formatIsoTime).join(" and ")
    }`
  }
  if (occurrenceMillis > now) return `must be a past occurrence, but ${time} is still to come`
  if ((yield* tryLoad(jobScope, [name, occurrenceMillis])) !== undefined) {
    const id = JSON.stringify([name, occurrenceMillis])
    return `is ${time}, which already has the job ${id}. If that job is dead, requeue it`
  }
  if (row.requestedRuns.includes(occurrenceMillis)) return `is ${time}, whose run has already been requested`
  if (yield* willCatchUp(recurrence, row, occurrenceMillis, now)) {
    return `is ${time}, which the schedule will still catch up. Check that a process runs the schedule`
  }
  return undefined
})

/** Returns whether an occurrence without a job may have had one that is gone. A job ends no earlier than its occurrence. */
const mayHaveHadJob = Effect.fnUntraced(
  function*({ model: { type }, tx }: JobScope, row: Row, occurrenceMillis: number) {
    const [finished = Infinity, dead = Infinity] = yield* allReads([
      readRetention(tx, type),
      DeadRetention.in(tx.prefix, [type]).get(tx, [])
    ])
    return occurrenceMillis === row.lastJobMillis || tx.timeMillis - occurrenceMillis >= Math.min(finished, dead)
  }
)

/**
 * Returns the times at which the schedule's earlier expressions may have done the work of an occurrence. If a deploy has moved
 * a nightly export from 2:00 to 3:00, no earlier night has a job for 3:00, although each had its export.
 */
const timesOfEarlierExpressions = (
  { displaced = [], identity }: Row,
  occurrenceMillis: number
): ReadonlyArray<number> => {
  const neighboursIn = (expression: string) => {
    const rule = recurrenceOfIdentity(expression)
    return rule === undefined ? [] : [latestOccurrence(rule, occurrenceMillis - 1), rule.next(occurrenceMillis)]
  }
  const [previous = -Infinity, next = Infinity] = neighboursIn(identity)
  return displaced
    .flatMap((earlier) => neighboursIn(earlier.identity))
    .filter((at): at is number => at !== undefined && previous < at && at < next)
}

/** Returns why an occurrence without a job may have run, and therefore needs `force`. */
export const findRisk = Effect.fnUntraced(function*(
  jobScope: JobScope,
  name: string,
  row: Row,
  occurrenceMillis: number
): Effect.fn.Return<string | undefined> {
  const risk = `The occurrence ${formatIsoTime(occurrenceMillis)} may have run already, because`
  if (yield* mayHaveHadJob(jobScope, row, occurrenceMillis)) {
    return `${risk} its job could have been removed, for example at the end of its retention`
  }
  for (const at of timesOfEarlierExpressions(row, occurrenceMillis)) {
    if ((yield* tryLoad(jobScope, [name, at])) === undefined) continue
    return `${risk} an earlier expression has the job ${JSON.stringify([name, at])} for ${formatIsoTime(at)}`
  }
  return undefined
})
