/** The error for an operation that its target's state does not allow, shared by workflows and admin operations. */
import * as Schema from "effect/Schema"

/**
 * The current state of an execution, a projection or a definition does not allow the operation. Nothing was changed, so
 * it is safe to try again after doing what `message` says. `reason` is one of:
 *
 * - `unfinished`: an execution was not removed, because it has not finished. Or it was not settled, because some of its
 *   work has not finished, or a request can still arrive.
 * - `unsettled`: an execution was not removed, because it may have left something in effect, and no operator has settled it.
 * - `parent`: an execution was not removed, because an unfinished parent still needs its result.
 * - `status`: an execution was not retried, because it is neither failed nor stopped, or is stopped in its compensations or
 *   finalizers. Or `giveUp` or `terminate` does not apply to the execution, and the message names the command that does.
 * - `compensated`: an execution was not retried, because a compensation or a finalizer of `Workflow.addFinalizer` has
 *   begun. No option overrides that.
 * - `request`: an execution was not retried, because that would discard a `compensable` request. Either the request has
 *   succeeded, or it has no answer and `force` is not set.
 * - `committed`: an execution was not retried, because that would repeat a committed `activityTx` or `activitySql`, and
 *   `force` is not set.
 * - `startedLater`: an execution was not retried, because it would keep a child or a queue's element that is unfinished
 *   or was interrupted, and `force` is not set.
 * - `failedChild`: an execution was not retried, because the child that has failed it must be retried first, and `force` is
 *   not set.
 * - `afterFailure`: an execution was not retried or resumed, because a step that may be a refund began after its failure,
 *   and the retry's `accept` does not name that step.
 * - `ambiguous`: an execution was not retried, because `from` is not set, and its history does not show which step has
 *   made it fail.
 * - `keyExpired`: an execution was not resumed, because that would repeat a compensation after its twelve hours, and `force`
 *   is not set.
 * - `eventsExpired`: a projection was not reset, because retention has deleted events that it has consumed.
 * - `notFailing`: an event was not skipped, because the projection is not failing at it.
 * - `noManifest`: a server cannot be notified, because its definition has no manifest to say whether it is hosted.
 *
 * @stability unstable
 * @since 0.1.0
 * @category errors
 */
export class OperationRefused
  extends Schema.TaggedError<OperationRefused>("effect-dgen/OperationRefused")("OperationRefused", {
    reason: Schema.Literals([
      "unfinished",
      "unsettled",
      "parent",
      "status",
      "compensated",
      "request",
      "committed",
      "startedLater",
      "failedChild",
      "afterFailure",
      "ambiguous",
      "keyExpired",
      "eventsExpired",
      "notFailing",
      "noManifest"
    ]),
    message: Schema.String,
    /** The workflow of the execution. */
    workflow: Schema.optionalKey(Schema.String),
    /** The id of the execution. */
    id: Schema.optionalKey(Schema.String),
    /** The status of an execution that was not retried, resumed, given up or terminated. */
    status: Schema.optionalKey(Schema.String),
    /** The definition of the projection or the server. */
    definition: Schema.optionalKey(Schema.String),
    /** The name of the projection. */
    projection: Schema.optionalKey(Schema.String),
    /** The address of the server. */
    tuid: Schema.optionalKey(Schema.String)
  })
{}
