/**
 * Decides what the value of a handler that has succeeded means for its job. The compiler allows only nothing and
 * `finalData`, but an `Effect<void>` can hide a value, and Node does not check types. So a handler can return any _bare value_.
 *
 * No value leads to a retry, which would repeat the handler's side effects. A job whose result may have been lost is
 * dead, because `awaitEnd`, its continuation and its dependents would otherwise take its old data for that result.
 */
import * as Cause from "effect/Cause"
import * as Effect from "effect/Effect"
import * as Exit from "effect/Exit"
import * as Predicate from "effect/Predicate"
import * as Result from "effect/Result"
import type * as Tuple from "../../../Tuple.ts"
import { sanitizeThrown } from "../../base/diagnostics/formatError.ts"
import { isInstanceOf, tryOr } from "../../base/diagnostics/safeInspection.ts"
import { describeUnresolved } from "../../base/diagnostics/unresolved.ts"
import { isFinalData } from "../definition/finalData.ts"
import { encodeData, type JobTypeModel } from "../definition/model.ts"

/** A job that finishes. `error` says why the handler's value is dropped, if it is. */
export interface Finish {
  readonly _tag: "Finish"
  readonly data: Uint8Array | undefined
  readonly error?: string
}

/** Stands in for a bare value, if `rule` says better than the usual text what its handler must return. */
export class BareValue {
  readonly value: unknown
  readonly rule: string
  constructor(value: unknown, rule: string) {
    this.value = value
    this.rule = rule
  }
}

const HANDLER_RULE = "a handler must return nothing, or Jobs.finalData(data) to replace the job's data"

/**
 * Says that a handler's result is of the `kind` "a promise", "an effect" or "a generator". Its job is dead, because
 * finishing it could lose that work, and another attempt could repeat it.
 */
export const describeUnawaited = (kind: string): string =>
  `the handler's result is ${kind}, whose work may not have been done. ` +
  "Run an effect with yield*, and a promise with Effect.promise"

/** Returns the error of a job whose handler's value cannot be stored. */
export const describeUnstorable = (problem: unknown): string =>
  `the handler has succeeded, but its result cannot be stored: ${String(sanitizeThrown(problem))}`

/** Returns whether a value is final data, or has some inside an array, a `Result` or an `Exit`. */
export const holdsFinalData = (value: unknown): boolean =>
  tryOr(() =>
    [value].flat().some((item) => {
      if (Result.isResult(item)) return Result.isSuccess(item) && isFinalData(item.success)
      return isFinalData(Exit.isExit(item) && Exit.isSuccess(item) ? item.value : item)
    }), false)

const judgeFinalData = (model: JobTypeModel, id: Tuple.Element, data: unknown): Result.Result<Finish, string> => {
  const kind = describeUnresolved(data, model.schema)
  if (kind !== undefined) {
    // An exit is an effect whose work has been done.
    return Result.fail(Exit.isExit(data) ? describeUnstorable(`it is ${kind}`) : describeUnawaited(kind))
  }
  const encoder = model.resultCodec === undefined ? model : { ...model, codec: model.resultCodec }
  const encoded = Effect.runSyncExit(encodeData(encoder, id, data))
  return Exit.isSuccess(encoded)
    ? Result.succeed({ _tag: "Finish", data: encoded.value })
    : Result.fail(describeUnstorable(Cause.squash(encoded.cause)))
}

/** Returns why the job's schema rejects a value, or `undefined` if it accepts the value, of whatever size. */
const findMismatch = (model: JobTypeModel, id: Tuple.Element, value: unknown): string | undefined => {
  const encoded = Effect.runSyncExit(encodeData(model, id, value))
  if (Exit.isSuccess(encoded)) return undefined
  const problem = Cause.squash(encoded.cause)
  return Predicate.isTagged(problem, "JobTooLarge") ? undefined : String(sanitizeThrown(problem))
}

/**
 * A bare value is never stored. Valid data may be a result or a provider's response, so an operator must decide. Any
 * other value was returned by accident. Its job finishes, because the requeue of a dead job would repeat the work.
 */
const judgeBareValue = (
  model: JobTypeModel,
  id: Tuple.Element,
  { rule, value }: BareValue
): Result.Result<Finish, string> => {
  const kind = describeUnresolved(value, model.schema)
  if (kind !== undefined && !Exit.isExit(value)) return Result.fail(describeUnawaited(kind))
  const mismatch = kind === undefined ? findMismatch(model, id, value) : `it is ${kind}`
  const error = describeUnstorable(mismatch === undefined ? rule : `${mismatch}. Instead, ${rule}`)
  const mayBeResult = holdsFinalData(value) || (value !== undefined && mismatch === undefined)
  return mayBeResult ? Result.fail(error) : Result.succeed({ _tag: "Finish", data: undefined, error })
}

/** Returns how the job finishes whose handler has returned `value`, or else the error with which it is dead. */
export const judgeResult = (model: JobTypeModel, id: Tuple.Element, value: unknown): Result.Result<Finish, string> => {
  if (value === undefined) return Result.succeed({ _tag: "Finish", data: undefined })
  if (isFinalData(value)) return judgeFinalData(model, id, value.data)
  return judgeBareValue(model, id, isInstanceOf(value, BareValue) ? value : new BareValue(value, HANDLER_RULE))
}
