/** Shows the failures of the activities that the engine repeats by itself. They leave no step in an execution's history. */
import type * as DateTime from "effect/DateTime"
import * as Effect from "effect/Effect"
import { sanitizeText } from "../../../base/diagnostics/sanitize.ts"
import { allReads } from "../../../base/runtime/eager.ts"
import { MAX_TIME_MILLIS, toDateTime } from "../../../jobs/definition/model.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import { type LastFailure, readLastFailures } from "../../../workflows/storage/lastFailures.ts"
import { type Address, type State, Steps } from "../../../workflows/storage/layout.ts"
import { formatTime, plural } from "../display/format.ts"

const MAX_FAILURES = 100

/**
 * An activity that the engine has repeated within one attempt: after a crash in a compensation or a finalizer, after a
 * `RetryAfter`, or during a rolling deploy.
 *
 * @stability unstable
 */
export interface FailureRow {
  readonly name: string
  readonly attempt: number
  readonly count: number
  /** The latest error, without its redacted parts. */
  readonly error: string
  readonly firstFailedAt: DateTime.Utc
  readonly lastFailedAt: DateTime.Utc
  /** Whether the attempt has ended since, as by a success or by `giveUp`. It is then one of the steps. */
  readonly hasEnded: boolean
  /** When the activity is tried again. It is `undefined` unless the execution is waiting for that time. */
  readonly nextAttemptAt: DateTime.Utc | undefined
}

/** A stopped execution wakes by itself only for a failed finalizer whose twelve hours are not over. */
const wakesFor = ({ problem, status }: State, activity: string): boolean =>
  status === "suspended" ||
  (status === "stopped" && problem?.kind === "finalizer" && !problem.expired?.includes(activity))

export const readFailures = Effect.fnUntraced(function*(tx: Attempt, address: Address, state: State) {
  const steps = Steps.in(tx.prefix, [address.workflow, address.id])
  const toRow = ({ at, attempt, error, failures, name, nextAt, since }: LastFailure) =>
    Effect.map(steps.has(tx, [name, attempt], "snapshot"), (hasEnded): FailureRow => ({
      name: sanitizeText(name),
      attempt,
      count: failures,
      error: sanitizeText(error),
      firstFailedAt: toDateTime(since),
      lastFailedAt: toDateTime(at),
      hasEnded,
      nextAttemptAt: !hasEnded && nextAt > tx.timeMillis && wakesFor(state, name)
        ? toDateTime(Math.min(nextAt, MAX_TIME_MILLIS))
        : undefined
    }))
  return yield* allReads((yield* readLastFailures(tx, address, MAX_FAILURES)).map(toRow))
})

export const formatFailure = ({ count, error, lastFailedAt, name, nextAttemptAt }: FailureRow): string =>
  `${name}, ${plural(count, "time")} until ${formatTime(lastFailedAt)}` +
  `${nextAttemptAt === undefined ? "" : `, next attempt at ${formatTime(nextAttemptAt)}`}: ${error}`
