/**
 * Records when an activity first ran, so that it is not repeated once a provider may have forgotten its idempotency key.
 * Providers usually keep a key for a day. A request that is repeated later takes effect a second time.
 *
 * The record is an entry of the execution's history. It exists for the request of a `compensable`, and for the ordinary
 * activities of compensations and finalizers. All attempts of one activity share it.
 *
 * 1. The entry commits before the activity first starts. Without an entry, the activity has therefore never run.
 * 2. Only an operator starts the time again: with a forced `resume` for an activity that has stopped the execution because
 *    its time is over, and with a forced retry for a request without an answer.
 */
import { fitToKey } from "../../executions/fitToKey.ts"
import { type Entry, type Path } from "./layout.ts"

/** The time after its first attempt for which an activity may be repeated. It is half of what providers usually allow. */
const MAX_REPEAT_MILLIS = 12 * 3_600_000

const PREFIX = "firstAttempt/"

/** The entry's `at` is the time of the first attempt. */
export const firstAttemptOf = (activity: string): Path => ["value", `${PREFIX}${fitToKey(activity) as string}`]

export const isFirstAttempt = ([kind, name]: Path): boolean => kind === "value" && name.startsWith(PREFIX)

export const mayKeyHaveExpired = (firstAttempt: Entry | undefined, nowMillis: number): boolean =>
  firstAttempt !== undefined && nowMillis - firstAttempt.at > MAX_REPEAT_MILLIS
