/**
 * `Admin.tenants.activity`: the throughput, failures and backlogs of the last 24 hours, for the CLI and the dashboard's
 * charts. Processes add their figures to *roll-ups*, stored rows for one or five minutes each. This module merges those
 * rows into buckets of the requested length.
 */
import type * as DateTime from "effect/DateTime"
import type * as Duration from "effect/Duration"
import * as Effect from "effect/Effect"
import type { Transaction } from "../../../../Transaction.ts"
import type * as Tuple from "../../../../Tuple.ts"
import { toDateTime } from "../../../jobs/definition/model.ts"
import {
  accumulateAll,
  type ActivitySubject,
  emptyValues,
  minutesPerRow,
  readActivity
} from "../../../store/monitoring/activityRows.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import { CurrentAttempt } from "../../../store/transaction/attempt/service.ts"
import type { InvalidOption, NameNotFound } from "../operation/errors.ts"
import * as Input from "../operation/input.ts"
import { requireDefinition, requireJobType } from "../operation/nameLookup.ts"
import { invalidOption } from "../operation/refusals.ts"
import { jobType } from "../shared/jobTypeNames.ts"
import { addUnsampledBacklogs } from "./unsampledBacklogs.ts"

/**
 * Options of `Admin.tenants.activity`.
 *
 * @stability unstable
 */
export interface ActivityOptions {
  /** Only the servers of this definition. Default: the whole tenant. */
  readonly definition?: string | undefined
  /** Only the jobs of this type. It cannot be combined with `definition`. */
  readonly jobType?: Tuple.Element | undefined
  /** How far back to read, from 1 minute to 24 hours. Default: 24 hours. */
  readonly window?: Duration.Input | undefined
  /**
   * The length of a bucket, up to 24 hours: a multiple of 1 minute, or of 5 minutes for a definition or a job type.
   * Default: 5 minutes.
   */
  readonly interval?: Duration.Input | undefined
}

/**
 * What all processes have recorded for one interval. If no process ran the servers or jobs, the waits are derived from the
 * oldest message or job, and only the last bucket has the length of the backlog.
 *
 * @stability unstable
 */
export interface ActivityBucket {
  /** The start of the interval. */
  readonly startedAt: DateTime.Utc
  /** Messages whose handler returned an outcome or a declared error. */
  readonly messages: number
  /** Delivery attempts that crashed. */
  readonly crashes: number
  /** Messages that were dead-lettered, other than by an operator. */
  readonly deadLetters: number
  /** Messages that were dropped because their `timeToLive` had ended. */
  readonly expired: number
  /**
   * The greatest number of messages that were queued for the servers of one definition. Each process counts the servers that it
   * runs, and estimates the sum of many queues from a sample.
   */
  readonly maxQueueLength: number
  /** The greatest age of a message at the head of a queue. */
  readonly maxQueueWaitMillis: number
  /** Job attempts that succeeded, including those of durable actions. */
  readonly jobsFinished: number
  /** Job attempts that failed or whose lease expired. */
  readonly jobsFailed: number
  /** Jobs that were marked dead. */
  readonly jobsDead: number
  /**
   * The greatest number of pending jobs of one type, while at least one of them was overdue. The jobs that run workflow
   * executions are excluded.
   */
  readonly maxPendingJobs: number
  /** The longest time for which a due job or execution had not started. */
  readonly maxJobWaitMillis: number
  /** Workflow executions that succeeded. */
  readonly workflowsSucceeded: number
  /** Workflow executions that failed or were interrupted. */
  readonly workflowsFailed: number
}

/**
 * The result of `Admin.tenants.activity`.
 *
 * @stability unstable
 */
export interface Activity {
  readonly intervalMillis: number
  /** One bucket per interval, oldest first. The last contains the current time, so it is incomplete. */
  readonly buckets: ReadonlyArray<ActivityBucket>
}

const MINUTE_MILLIS = 60_000
const DAY_MILLIS = 24 * 60 * MINUTE_MILLIS

const OPTIONS = {
  definition: Input.optional(Input.definition),
  jobType: Input.optional(jobType),
  window: Input.optional(Input.duration("How far back to read"), DAY_MILLIS),
  interval: Input.optional(Input.duration("The length of a bucket"), 5 * MINUTE_MILLIS)
}

const findSubject = Effect.fnUntraced(function*(
  tx: Attempt,
  { definition, jobType }: Input.Decoded<typeof OPTIONS>
): Effect.fn.Return<ActivitySubject, InvalidOption | NameNotFound> {
  if (jobType !== undefined) {
    if (definition !== undefined) return yield* invalidOption("jobType", "cannot be combined with definition")
    return yield* Effect.as(requireJobType(tx, jobType), ["job", jobType] as const)
  }
  if (definition === undefined) return ["tenant"]
  return yield* Effect.as(requireDefinition(tx, definition), ["server", definition] as const)
})

export const activity = Effect.fnUntraced(function*(
  input?: ActivityOptions
): Effect.fn.Return<Activity, InvalidOption | NameNotFound, Transaction> {
  const tx = yield* CurrentAttempt
  const options = yield* Input.decodeCall({ options: OPTIONS }, [input])
  const { interval: intervalMillis, window: windowMillis } = options
  if (windowMillis < MINUTE_MILLIS || windowMillis > DAY_MILLIS) {
    return yield* invalidOption("window", "must be from 1 minute to 24 hours")
  }
  const subject = yield* findSubject(tx, options)
  const minutes = intervalMillis / MINUTE_MILLIS
  const rowMinutes = minutesPerRow(subject)
  if (minutes === 0 || minutes % rowMinutes !== 0 || intervalMillis > DAY_MILLIS) {
    return yield* invalidOption("interval", `must be a multiple of ${rowMinutes} min, and at most 24 hours`)
  }
  // Intervals and minutes are counted from the Unix epoch.
  const firstInterval = Math.floor((tx.timeMillis - windowMillis) / intervalMillis)
  const count = Math.floor(tx.timeMillis / intervalMillis) - firstInterval + 1
  const buckets = Array.from({ length: count }, (_, index) => ({
    startedAt: toDateTime((firstInterval + index) * intervalMillis),
    ...emptyValues()
  }))
  const firstMinute = firstInterval * minutes
  const lastMinute = firstMinute + count * minutes - 1
  for (const [minute, values] of yield* readActivity(tx, subject, firstMinute, lastMinute)) {
    accumulateAll(buckets[Math.floor(minute / minutes) - firstInterval]!, values)
  }
  yield* addUnsampledBacklogs(tx, subject, buckets)
  return { intervalMillis, buckets }
})
