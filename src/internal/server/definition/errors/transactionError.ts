/** The errors of the library that a handler may leave uncaught without declaring them (decision 55). */
import { StateError } from "../../../../StateCodec.ts"
import { isInstanceOf } from "../../../base/diagnostics/formatValue.ts"
import { NameNotFound } from "../../../base/diagnostics/nameNotFound.ts"
import {
  Halt,
  JobExists,
  JobNotFound,
  JobTooLarge,
  ParentNotFound,
  UndecodableData
} from "../../../jobs/definition/errors.ts"
import { IndexNotReady, UniqueViolation } from "../indexes.ts"
import * as Errors from "./errors.ts"
import { CursorExpired, UndecodableEvent } from "./eventErrors.ts"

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
  UndecodableData,
  Halt
] as const

/**
 * The typed errors of the library's transaction effects. A handler, the `init` of a hosted server and the function of
 * an `update` can catch them, but need not catch or declare them.
 *
 * If a call declares such an error, it is the reply. Otherwise an error that ends without a change to the message, such
 * as `QueueFull`, pauses the message without counting a delivery attempt, and any other error is a crash of the handler.
 * An uncaught `UniqueViolation`, `PayloadTooLarge`, `JobTooLarge` or `TooManyTimers` rejects the message: it is
 * dead-lettered at once, as if its own state could not be stored.
 *
 * @since 0.1.0
 * @category errors
 */
export type TransactionError = InstanceType<typeof TRANSACTION_ERRORS[number]>

export const isTransactionError = (error: unknown): boolean =>
  TRANSACTION_ERRORS.some((errorClass) => isInstanceOf<unknown>(error, errorClass))
