/** The filters that select the jobs of a list or a bulk operation. A job that does not match is left out, and is no error. */
import type * as DateTime from "effect/DateTime"
import * as Effect from "effect/Effect"
import { type State, STATES } from "../../../jobs/definition/layout.ts"
import { genericModel } from "../../../jobs/definition/model.ts"
import type * as Bulk from "../../../jobs/operations/bulk.ts"
import * as Listing from "../../../jobs/operations/list.ts"
import { printElement } from "../display/tupleSyntax.ts"
import * as Input from "../operation/input.ts"
import { describeType, type OfType } from "../shared/jobTypeNames.ts"

export const stateFilter = Input.oneOf(STATES, "Only jobs in this state")

export const idPrefix = Input.matching(
  Input.fromRule(
    Listing.PREFIX,
    "tuid",
    "Only jobs whose id begins with these whole elements, such as acme or [\"acme\",7]. Reads each of them, in any state"
  ),
  (prefix, { type }: OfType) =>
    Effect.map(Listing.lastCursorOfIds(genericModel(type), { prefix }), (last) => last !== undefined)
)

export const idStart = Input.startsWith(
  "Only jobs whose id is a string that starts with this text, such as acme-. With --prefix, it applies to the next element"
)

export const onlyCancelled = Input.flag("Only the cancelled jobs")

export const BULK_OPTIONS = {
  state: Input.filter(stateFilter),
  prefix: Input.filter(idPrefix),
  startsWith: Input.filter(idStart),
  asOf: Input.asOf,
  onProgress: Input.onProgress
}

/**
 * Options of `Admin.jobs.requeueAll` and `Admin.jobs.removeAll`.
 *
 * @stability unstable
 */
export interface BulkJobOptions extends Pick<Bulk.BulkOptions<unknown>, "prefix" | "startsWith"> {
  /**
   * Selects only jobs in this state. Default: dead jobs for `requeueAll`, all jobs for `removeAll`. An explicit
   * `undefined` fails with `InvalidOption`.
   */
  readonly state?: State
  /**
   * Leaves the jobs that have entered the `state` after this time, or without a `state` were added after it. For a pending job
   * that waits for a retry or was resubmitted with a delay, the time at which it was added counts.
   */
  readonly asOf?: DateTime.DateTime.Input
  /** Called after each transaction with the number of jobs changed so far. */
  readonly onProgress?: ((count: number) => void) | undefined
}

export const toBulkOptions = ({ asOf, onProgress, prefix, startsWith, state }: Input.Decoded<typeof BULK_OPTIONS>) => ({
  onProgress,
  ...asOf !== undefined && { asOf },
  ...state && { state },
  ...prefix && { prefix },
  ...startsWith !== undefined && { startsWith }
})

export const describeSelection = ({ prefix, startsWith, type }: OfType & Listing.IdFilter): string => {
  const subject = prefix === undefined ? " whose id" : ", whose next element"
  return `of type ${describeType(type)}${prefix === undefined ? "" : ` with the id prefix ${printElement(prefix)}`}` +
    (startsWith === undefined ? "" : `${subject} starts with ${printElement(startsWith)}`)
}
