/**
 * Detects backpressure: a handler that failed because it did not catch a `QueueFull`. The error can be nested anywhere
 * in the cause.
 */
import * as Cause from "effect/Cause"
import * as Predicate from "effect/Predicate"
import * as Result from "effect/Result"
import { isInstanceOf, tryOr } from "../../diagnostics/formatValue.ts"
import { getValidator } from "../../encoding/codec.ts"
import { QueueFull } from "../definition/errors.ts"
import type { Message } from "../definition/model.ts"

/** Maximum nesting depth to search. The limit also ends the search if the causes form a cycle. */
const MAX_CAUSE_DEPTH = 10

/** Maximum number of entries to search in the `errors` array of an aggregate error. */
const MAX_NESTED_ERRORS = 10

const findInError = (value: unknown, depth: number): QueueFull | undefined => {
  if (isInstanceOf(value, QueueFull)) return value
  if (depth >= MAX_CAUSE_DEPTH || !Predicate.isObject(value)) return undefined
  if (Cause.isCause(value)) return findInCause(value, depth + 1)
  const { cause, errors } = value as { readonly cause?: unknown; readonly errors?: unknown }
  const found = findInError(cause, depth + 1)
  if (found !== undefined || !Array.isArray(errors)) return found
  return errors.slice(0, MAX_NESTED_ERRORS).map((error) => findInError(error, depth + 1)).find((queueFull) =>
    queueFull !== undefined
  )
}

const findInCause = (cause: Cause.Cause<unknown>, depth: number): QueueFull | undefined => {
  for (const reason of cause.reasons) {
    const found = reason._tag === "Fail"
      ? findInError(reason.error, depth)
      : reason._tag === "Die"
      ? findInError(reason.defect, depth)
      : undefined
    if (found !== undefined) return found
  }
  return undefined
}

/** Finds a `QueueFull` in a cause. Returns `undefined` if inspecting a thrown value itself throws. */
export const findQueueFull = (cause: Cause.Cause<unknown>): QueueFull | undefined =>
  tryOr(() => findInCause(cause, 0), undefined)

/**
 * Returns whether a failed handler should be retried once the full queue has capacity. A call whose failure matches its
 * declared error replies with that error instead.
 */
export const isBackpressure = (message: Message, cause: Cause.Cause<unknown>): boolean => {
  if (findQueueFull(cause) === undefined) return false
  const failure = cause.reasons.find((reason) => reason._tag === "Fail")
  return failure === undefined || message.kind !== "call" ||
    Result.isFailure(getValidator(message.error)(failure.error))
}
