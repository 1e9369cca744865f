/**
 * Whatever was thrown, as text and as a plain error that says the same. What user code throws is input like any other:
 * it can throw when it is read, be endless, be no text. What comes from here is printable, well-formed and bounded, and
 * is read once, so that whoever gets it (a store, a caller, a user's logger) meets nothing of the original.
 */
import * as Cause from "effect/Cause"
import * as Context from "effect/Context"
import { tryOr, formatValue } from "./formatValue.ts"
import { sanitizeText } from "./sanitize.ts"

/** Causes within causes, and errors within an `AggregateError`, are shown so deep. */
const MAX_DEPTH = 4

/** Errors of an `AggregateError` that are shown, and own fields of an error that are kept. */
const MAX_PARTS = 10

/** Each error within an `AggregateError` is shown with so many characters. */
const MAX_PART_CHARS = 1_000

/** So many reasons of a cause are shown: more are one fault many times. */
const MAX_REASONS = 20

const UNREADABLE = "an error that cannot be shown: reading it throws"

/** The text of whatever was thrown. */
export const formatThrown = (thrown: unknown): string => {
  const sanitized = sanitizeThrown(thrown, 0)
  return sanitized instanceof Error ? sanitizeText(sanitized.stack!) : formatValue(sanitized)
}

/** What was thrown without where: its message, for who says in its own words what failed. */
export const formatThrownMessage = (thrown: unknown): string => {
  const sanitized = sanitizeThrown(thrown, 0)
  return sanitized instanceof Error ? sanitized.message || sanitized.name : formatValue(sanitized)
}

/** The text of a cause: every reason, with stacks and the causes behind it. */
export const formatCause = (cause: Cause.Cause<unknown>): string => {
  const sanitized = sanitizeCause(cause)
  return sanitizeText(tryOr(() => Cause.pretty(sanitized), UNREADABLE))
}

/** The cause that says the same in plain errors and primitives: what a user's logger can be given. */
export const sanitizeCause = (cause: Cause.Cause<unknown>): Cause.Cause<unknown> =>
  tryOr(
    () =>
      Cause.fromReasons(
        cause.reasons.slice(0, MAX_REASONS).map((reason): Cause.Reason<unknown> => {
          if (reason._tag === "Interrupt") return reason
          const copy = reason._tag === "Fail"
            ? Cause.makeFailReason(sanitizeThrown(reason.error, 0))
            : Cause.makeDieReason(sanitizeThrown(reason.defect, 0))
          // where it was thrown, as Effect noted it
          return tryOr(() => copy.annotate(Context.makeUnsafe(new Map(reason.annotations))), copy)
        })
      ),
    Cause.die(new Error(UNREADABLE))
  )

/** The plain value that stands for what was thrown: an error, or a primitive that any encoder takes. */
const sanitizeThrown = (thrown: unknown, depth: number): unknown => {
  switch (typeof thrown) {
    case "string":
      return sanitizeText(thrown)
    case "number":
    case "boolean":
    case "undefined":
      return thrown
    case "object":
      return thrown === null ? null : tryOr(() => toPlainError(thrown, depth), new Error(UNREADABLE))
    default:
      return formatValue(thrown)
  }
}

const toPlainError = (thrown: object, depth: number): Error => {
  if (tryOr(() => Cause.isCause(thrown), false)) {
    return makeError("Cause", formatCause(thrown as Cause.Cause<unknown>), "", undefined)
  }
  const read = (key: string) => tryOr(() => Reflect.get(thrown, key), undefined)
  const isAtMaxDepth = depth >= MAX_DEPTH
  const name = read("name")
  const message = readMessage(thrown)
  const error = makeError(
    typeof name === "string" ? sanitizeText(name, MAX_PART_CHARS) : "Error",
    message,
    isAtMaxDepth ? "" : formatNestedErrors(read("errors"), depth),
    read("stack")
  )
  copyPrimitiveFields(thrown, error)
  const cause = isAtMaxDepth ? undefined : read("cause")
  if (cause !== undefined && cause !== thrown) defineHidden(error, "cause", sanitizeThrown(cause, depth + 1))
  return error
}

const readMessage = (thrown: object): string => {
  const message = tryOr((): unknown => Reflect.get(thrown, "message"), new ReadFailed())
  if (typeof message === "string") return sanitizeText(message)
  if (message instanceof ReadFailed) return UNREADABLE
  return formatValue(thrown)
}

/** What reading a message that throws comes to. */
class ReadFailed {}

const formatHeader = (name: string, message: string): string => message === "" ? name : `${name}: ${message}`

const defineHidden = (error: Error, key: string, value: unknown): void =>
  void Object.defineProperty(error, key, { value, enumerable: false, configurable: true, writable: true })

/** A plain error; `within` tells of the errors in it, and stands behind the message, where no stack is cut off. */
const makeError = (name: string, message: string, nestedErrors: string, thrownStack: unknown): Error => {
  const error = new Error(message + nestedErrors)
  const header = formatHeader(name, message)
  const stack = typeof thrownStack === "string" ? sanitizeText(thrownStack) : header
  defineHidden(error, "name", name)
  defineHidden(error, "stack", stack.startsWith(header) ? header + nestedErrors + stack.slice(header.length) : stack + nestedErrors)
  return error
}

/** Own fields that are primitives tell errors apart for whoever filters them, as `_tag` and `code` do. */
const copyPrimitiveFields = (thrown: object, error: Error): void => {
  for (const key of tryOr(() => Object.keys(thrown), []).slice(0, MAX_PARTS)) {
    const value = key in error ? undefined : tryOr(() => Reflect.get(thrown, key), undefined)
    if (typeof value === "string") Object.assign(error, { [key]: sanitizeText(value, MAX_PART_CHARS) })
    if (typeof value === "number" || typeof value === "boolean") Object.assign(error, { [key]: value })
  }
}

/** The errors within an `AggregateError`, behind its message. */
const formatNestedErrors = (errors: unknown, depth: number): string => {
  if (!tryOr(() => Array.isArray(errors), false)) return ""
  const firstErrors = tryOr(() => (errors as ReadonlyArray<unknown>).slice(0, MAX_PARTS), [UNREADABLE])
  return firstErrors.map((error) => {
    const sanitized = sanitizeThrown(error, depth + 1)
    return `\n  [errors]: ${sanitizeText(sanitized instanceof Error ? sanitized.stack! : formatValue(sanitized), MAX_PART_CHARS)}`
  }).join("")
}
