/** The errors of the library that a handler may leave uncaught without declaring them (decision 55). */
import { StateError } from "../../../../StateCodec.ts"
import { NameNotFound } from "../../../base/diagnostics/nameNotFound.ts"
import { isInstanceOf } from "../../../base/diagnostics/safeInspection.ts"
import {
  Halt,
  JobExists,
  JobNotFound,
  JobTooLarge,
  ParentNotFound,
  ResultLost,
  UndecodableData
} from "../../../jobs/definition/errors.ts"
import * as Errors from "./errors.ts"
import { CursorExpired, UndecodableEvent } from "./eventErrors.ts"
import { IndexNotReady, UniqueViolation } from "./indexErrors.ts"

const TRANSACTION_ERRORS = [
  Errors.QueueFull,
  Errors.Locked,
  StateError,
  Errors.PayloadTooLarge,
  Errors.TooManyTimers,
  // `readEvents`, `find` and a job type's `list` report a garbled cursor as `InvalidOption`.
  Errors.InvalidOption,
  CursorExpired,
  UndecodableEvent,
  IndexNotReady,
  UniqueViolation,
  NameNotFound,
  JobExists,
  JobNotFound,
  JobTooLarge,
  ParentNotFound,
  ResultLost,
  UndecodableData,
  Halt
] as const

/**
 * The typed errors of the library's transaction effects. A handler, the `init` of a hosted server and the function of
 * an `update` can catch them, but need not catch or declare them.
 *
 * If one is not caught, the first of these cases applies:
 *
 * - The call declares the error. It is the reply.
 * - It can end without a change to the message, as `QueueFull` can. The message is blocked, and uses no delivery
 *   attempt.
 * - It is `UniqueViolation`, `PayloadTooLarge`, `JobTooLarge`, `TooManyTimers`, or an `InvalidOption` for a value such as
 *   an id, a time or a cursor. The message is rejected as if its own state could not be stored: it is dead-lettered at
 *   once, except that a call fails with its `UniqueViolation`.
 * - It is any other error. The handler has crashed.
 *
 * @since 0.1.0
 * @category errors
 */
export type TransactionError = InstanceType<typeof TRANSACTION_ERRORS[number]>

export const isTransactionError = (error: unknown): boolean =>
  TRANSACTION_ERRORS.some((errorClass) => isInstanceOf<unknown>(error, errorClass))
