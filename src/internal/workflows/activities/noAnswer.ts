/** The error of a `compensable` request whose outcome is unknown. */
import * as Schema from "effect/Schema"
import { formatElement } from "../../base/diagnostics/formatElement.ts"

/**
 * The error of `DgenWorkflow.compensable` if the provider has neither confirmed nor refused the request. The request may
 * have taken effect. Add this class to the workflow's `error` schema, and let the execution fail: the compensation then
 * looks the request up, and undoes it. An execution that catches this error and succeeds undoes nothing, and is
 * listed in `Admin.workflows.unsettled`.
 *
 * - `request` is the `name` that was passed to `compensable`.
 * - `key` is the idempotency key that `send` has received.
 * - `lastFailure` is the message of the last attempt's failure. The error's `message` includes it.
 *
 * **Example** (A workflow that can fail without an answer)
 *
 * ```ts import.meta.vitest
 * import { Effect, Layer, Schedule } from "effect"
 * import { DgenWorkflow } from "effect-dgen"
 * import { DgenTest } from "effect-dgen/testing"
 * import { Workflow } from "effect/workflow"
 *
 * const Trip = Workflow.make("Trip", {
 *   payload: {},
 *   error: DgenWorkflow.NoAnswer,
 *   idempotencyKey: () => ""
 * })
 *
 * const book = DgenWorkflow.compensable({
 *   name: "book",
 *   send: () => Effect.fail(new Error("status 503")),
 *   find: () => Effect.succeedNone,
 *   compensate: () => Effect.void,
 *   retry: Schedule.recurs(1),
 *   settleTime: "10 millis"
 * })
 *
 * const App = Trip.toLayer(() => book).pipe(
 *   Layer.provideMerge(DgenWorkflow.layer()),
 *   Layer.provide(DgenTest.layer())
 * )
 *
 * const program = Effect.map(Effect.flip(Trip.execute({})), (error) => error.lastFailure)
 *
 * await Effect.runPromise(Effect.provide(program, App)) // => "Error: status 503"
 * ```
 *
 * @stability unstable
 * @since 0.1.0
 * @category errors
 */
export class NoAnswer extends Schema.TaggedError<NoAnswer>("effect-dgen/DgenWorkflow/NoAnswer")("NoAnswer", {
  request: Schema.String,
  key: Schema.String,
  lastFailure: Schema.String
}) {
  override get message(): string {
    return `the request ${formatElement(this.request)} with the idempotency key ${formatElement(this.key)} has no ` +
      `answer, and may have taken effect. Its last failure was: ${this.lastFailure}`
  }
}
