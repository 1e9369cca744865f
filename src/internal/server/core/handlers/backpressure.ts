/**
 * Decides what an uncaught error of a handler means. Some errors report a condition elsewhere that ends without any
 * change to the message, such as a full queue. They block the message: it is retried after a delay, and no delivery
 * attempt is counted. Such an error can be nested anywhere in the cause.
 *
 * Otherwise one overloaded server would turn the valid messages of its senders into dead letters. Any other error is a
 * call's reply (`findErrorReply`), a rejection of the message's data (`hasRejectedData`), or an ordinary crash.
 */
import * as Cause from "effect/Cause"
import * as Predicate from "effect/Predicate"
import * as Result from "effect/Result"
import { StateError } from "../../../../StateCodec.ts"
import { isInstanceOf, tryOr } from "../../../base/diagnostics/safeInspection.ts"
import { getValidator, isTooDeep } from "../../../base/encoding/codec.ts"
import { UnstorableValue } from "../../../base/encoding/codecError.ts"
import { sharedValue } from "../../../base/platform/acrossCopies.ts"
import { JobTooLarge } from "../../../jobs/definition/errors.ts"
import { isConflict, isUnstorable } from "../../../store/transaction/failures/failures.ts"
import {
  InvalidOption,
  InvalidTuid,
  Locked,
  PayloadTooLarge,
  QueueFull,
  TooManyTimers
} from "../../definition/errors/errors.ts"
import { UndecodableEvent } from "../../definition/errors/eventErrors.ts"
import { IndexNotReady, InvalidIndexKeys, UniqueViolation } from "../../definition/errors/indexErrors.ts"
import { isTransactionError } from "../../definition/errors/transactionError.ts"
import type { Message } from "../../definition/model/model.ts"
import { InvalidReply, ReplyTooLarge } from "../replies/replyCodec.ts"

/** The errors for the unreadable states of servers that were called with `callTx`, or read with `stateTx`. */
export const calleeStateErrors = sharedValue("calleeStateErrors", () => new WeakSet<object>())

export const isNewerEvent = (error: unknown): boolean =>
  isInstanceOf(error, UndecodableEvent) && error.reason === "NewerVersion"

/** The errors that block a message. `blockedBy` completes the log line "the handler is blocked by". */
const BLOCKING_ERRORS: ReadonlyArray<{ readonly matches: (error: unknown) => boolean; readonly blockedBy: string }> = [
  { matches: (error) => isInstanceOf(error, Locked) && error.operation === "callTx", blockedBy: "a locked server" },
  { matches: (error) => calleeStateErrors.has(error as object), blockedBy: "the unreadable state of another server" },
  { matches: isNewerEvent, blockedBy: "an event of a newer version" },
  { matches: (error) => isInstanceOf(error, IndexNotReady), blockedBy: "an index that is not ready" },
  { matches: (error) => isInstanceOf(error, QueueFull), blockedBy: "a full queue" },
  { matches: isConflict, blockedBy: "other transactions" }
]

/** Returns whether an error is that of a valid state that cannot be stored, for example because of its size. */
export const isRejectedState = (error: unknown): error is StateError =>
  isInstanceOf(error, StateError) && error.reason === "Rejected"

/** The reason why a message is blocked. */
export interface Blockage {
  readonly error: Error
  readonly blockedBy: string
}

/** Maximum nesting depth to search. The limit also ends the search if the causes form a cycle. */
const MAX_CAUSE_DEPTH = 10

/** Maximum number of entries to search in the `errors` array of an aggregate error. */
const MAX_NESTED_ERRORS = 10

const findInError = (value: unknown, depth: number): Blockage | undefined => {
  const blocking = BLOCKING_ERRORS.find(({ matches }) => matches(value))
  if (blocking !== undefined) return { error: value as Error, blockedBy: blocking.blockedBy }
  if (depth >= MAX_CAUSE_DEPTH || !Predicate.isObject(value)) return undefined
  if (Cause.isCause(value)) return findInCause(value, depth + 1)
  const { cause, errors } = value as { readonly cause?: unknown; readonly errors?: unknown }
  const found = findInError(cause, depth + 1)
  if (found !== undefined || !Array.isArray(errors)) return found
  return errors.slice(0, MAX_NESTED_ERRORS).map((error) => findInError(error, depth + 1)).find(Predicate.isNotUndefined)
}

const findInCause = (cause: Cause.Cause<unknown>, depth: number): Blockage | undefined => {
  for (const reason of cause.reasons) {
    if (reason._tag === "Interrupt") continue
    const found = findInError(reason._tag === "Fail" ? reason.error : reason.defect, depth)
    if (found !== undefined) return found
  }
  return undefined
}

/** Finds an error that blocks the message. Returns `undefined` if inspecting a thrown value itself throws. */
export const findBlockage = (cause: Cause.Cause<unknown>): Blockage | undefined =>
  tryOr(() => findInCause(cause, 0), undefined)

/** The errors for data that an index or a limit rejects. */
const REJECTIONS = [
  UniqueViolation,
  InvalidIndexKeys,
  InvalidReply,
  InvalidTuid,
  JobTooLarge,
  PayloadTooLarge,
  ReplyTooLarge,
  TooManyTimers,
  UnstorableValue
]

/** The options that handlers take from their messages. The types accept values of them that the library rejects. */
const DATA_OPTIONS: ReadonlySet<string> = new Set([
  ["id", "idempotencyKey", "concurrencyKey", "prefix", "from", "to", "cursor", "limit", "priority"],
  ["delay", "at", "every", "first", "cron", "timeZone", "scheduledAt", "timeToLive"]
].flat())

/** Returns whether the message's data was rejected. It would fail again, so it is dead-lettered at once. */
export const hasRejectedData = (cause: Cause.Cause<unknown>): boolean => {
  const error = Cause.squash(cause)
  return tryOr(() => isRejectedData(error), false)
}

const isRejectedData = (error: unknown): boolean => {
  if (REJECTIONS.some((type) => isInstanceOf<unknown>(error, type))) return true
  if (isUnstorable(error) || isRejectedState(error) || isTooDeep(error)) return true
  return isInstanceOf(error, InvalidOption) && DATA_OPTIONS.has(error.option)
}

/**
 * Returns the failure that is the reply to a call, or `undefined` if the handler crashed or the message is blocked. An
 * error of the library is a reply only if it matches the call's declared error, or is a `UniqueViolation`.
 */
export const findErrorReply = (message: Message, cause: Cause.Cause<unknown>): Cause.Fail<unknown> | undefined => {
  const failure = message.kind === "call" ? cause.reasons.find(Cause.isFailReason) : undefined
  if (failure === undefined) return undefined
  if (isInstanceOf(failure.error, UniqueViolation)) return failure
  const isLibraryError = isTransactionError(failure.error) || findBlockage(cause) !== undefined
  if (!isLibraryError) return failure
  return Result.isSuccess(getValidator(message.error)(failure.error)) ? failure : undefined
}
