/**
 * The text that is stored with a dead letter and sent to its caller, and the typed reason that follows from it.
 *
 * The reason has no field of its own. An older release would find a row with another field corrupt, and workflows have
 * recorded `DeadLettered` in their histories. So the marks below are part of the stored format, and must never change.
 * Only this module writes and reads them, and any text after a mark can be reworded.
 *
 * Browsers load this module with the errors of servers, so it imports nothing.
 */

/**
 * Why a message is a dead letter. The first reason that applies is given:
 *
 * - `ImpureHandler`: its handler has tried a side effect, which a retry could repeat. That also holds if the message then
 *   expired, or an operator moved it.
 * - `UndeclaredField`: it has a field that the running version does not declare and cannot ignore.
 * - `Expired`: its `timeToLive` ended after a failed attempt.
 * - `Operator`: an operator moved it.
 * - `Unknown`: a proxy has hidden the cause, or the dead letter is corrupt.
 * - `Failed`: it has failed in any other way. Its handler crashed, its lock was broken, or its data was rejected.
 *
 * @since 0.2.0
 * @category models
 */
export type DeadLetterReason = "ImpureHandler" | "UndeclaredField" | "Expired" | "Operator" | "Unknown" | "Failed"

/** The name of the error, with which its stack begins. It can be anywhere in a cause, because other errors quote it. */
const IMPURE = "effect-dgen/DgenServer/ImpureHandler: "

// A cause begins with one of these marks, or with the name of the error that was thrown.
const UNDECLARED_FIELD = `in the message "`
const EXPIRED = "the timeToLive ended"
const OPERATOR = "an operator dead-lettered"
const HIDDEN = "see the log for "
const CORRUPT = "this dead letter is corrupt"

export const reasonOf = (cause: string): DeadLetterReason => {
  if (cause.includes(IMPURE)) return "ImpureHandler"
  if (cause.startsWith(UNDECLARED_FIELD)) return "UndeclaredField"
  if (cause.startsWith(EXPIRED)) return "Expired"
  if (cause.startsWith(OPERATOR)) return "Operator"
  return cause.startsWith(HIDDEN) || cause.startsWith(CORRUPT) ? "Unknown" : "Failed"
}

export const undeclaredField = (tag: string, problem: string): string => `${UNDECLARED_FIELD}${tag}", ${problem}`

export const expired = (lastError: string | undefined): string =>
  `${EXPIRED} before an attempt succeeded. Last error: ${lastError}`

export const byOperator = (lastError: string | undefined): string =>
  `${OPERATOR} the message${lastError === undefined ? "" : `. Its last error: ${lastError}`}`

/** Replaces a cause that a proxy's client must not see. That client must still learn that a retry is unsafe. */
export const hidden = (cause: string, logId: string): string =>
  `${reasonOf(cause) === "ImpureHandler" ? IMPURE : ""}${HIDDEN}${logId}`

export const corrupt: string = `${CORRUPT} and cannot be decoded. Remove it`
