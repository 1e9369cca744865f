/**
 * Constructs a workflow's payload, or a mailbox's value, from a caller's input. A schema's own `make` throws only "Schema validation failed",
 * and the issue in that error's `cause` can quote a redacted value.
 */
import * as Effect from "effect/Effect"
import * as Predicate from "effect/Predicate"
import * as Result from "effect/Result"
import * as Schema from "effect/Schema"
import * as SchemaIssue from "effect/SchemaIssue"
import { catchProblems, reportingProblem } from "../../base/encoding/codec.ts"
import { describeMismatch } from "../../server/storage/layout/payloadErrors.ts"

const construct = (schema: Schema.Top, input: unknown): Result.Result<unknown, Schema.SchemaError> =>
  Result.mapError(Result.try(() => schema.make(input)), (thrown) => {
    if (Predicate.hasProperty(thrown, "cause") && SchemaIssue.isIssue(thrown.cause)) {
      return new Schema.SchemaError(thrown.cause)
    }
    throw thrown
  })

/** Fails with an error that names `subject` and the field. An exception in the schema's own code is a defect. */
export const makeValue = (
  subject: string,
  valueSchema: Schema.Top,
  input: unknown
): Effect.Effect<unknown, Schema.SchemaError> =>
  Effect.suspend(() => {
    const schema = valueSchema as Schema.Codec<unknown, unknown>
    const made = catchProblems(schema, (value) => construct(schema, value))(input)
    if (Result.isSuccess(made)) return Effect.succeed(made.success)
    const message = describeMismatch(subject, made.failure)
    return made.failure.threw
      ? Effect.die(reportingProblem(made.failure, new TypeError(message)))
      : Effect.fail(new Schema.SchemaError(new SchemaIssue.InvalidValue({ message })))
  })

export const makePayload = (
  workflow: { readonly _tag: string; readonly payloadSchema: Schema.Top },
  input: unknown
): Effect.Effect<unknown, Schema.SchemaError> =>
  makeValue(`the payload of the workflow "${workflow._tag}"`, workflow.payloadSchema, input)
