/**
 * Converts any thrown value to a string or to an equivalent plain `Error`. A value thrown by application code is
 * untrusted input: it can have getters that throw, be unbounded, or contain invalid Unicode. The results are printable,
 * well-formed and bounded. They are copies, so a store, a caller or a logger never touches the original value.
 */
import * as Cause from "effect/Cause"
import * as Context from "effect/Context"
import * as ErrorReporter from "effect/ErrorReporter"
import * as Exit from "effect/Exit"
import * as Predicate from "effect/Predicate"
import * as Redactable from "effect/Redactable"
import type { StackFrame } from "effect/References"
import * as SchemaIssue from "effect/SchemaIssue"
import { isError } from "../platform/realms.ts"
import { formatValue, hasCustomToString } from "./formatValue.ts"
import { tryOr } from "./safeInspection.ts"
import { prefixOf, sanitizeText } from "./sanitize.ts"

/** Maximum nesting depth of `cause` chains and `AggregateError`s. */
const MAX_DEPTH = 4

/** Maximum number of errors shown for an `AggregateError`, and of own fields copied from an error. */
const MAX_PARTS = 10

const MAX_INSPECTED_FIELDS = 100

/** Maximum length of a nested error, an error name or a copied field. */
const MAX_PART_CHARS = 1_000

/** Maximum length of a field's name or value in a message. A long response body must leave room for the status. */
const MAX_FIELD_CHARS = 100

/** Maximum number of reasons shown for a `Cause`. Further reasons usually repeat the same fault. */
const MAX_REASONS = 20

const UNREADABLE = "unprintable error (reading it threw an exception)"

/** Formats a thrown value, including its stack trace. */
export const formatThrown = (thrown: unknown): string => {
  const sanitized = sanitizeThrown(thrown, 0)
  return sanitized instanceof Error ? sanitizeText(sanitized.stack!) : formatValue(sanitized)
}

const isFieldList = (message: string): boolean => message.startsWith("{ ")

/** Returns the message of a thrown value without its stack trace, for use inside another error message. */
export const formatThrownMessage = (thrown: unknown): string => {
  const sanitized = sanitizeThrown(thrown, 0)
  if (!(sanitized instanceof Error)) return formatValue(sanitized)
  const { message, name } = sanitized
  // A list of fields, such as `{ status: 503 }`, does not say what has happened.
  return message === "" || isFieldList(message) ? formatHeader(name, message) : message
}

/** Formats the reasons of a `Cause`, with their stack traces and nested causes. */
export const formatCause = (cause: Cause.Cause<unknown>): string => {
  const sanitized = sanitizeCause(cause)
  // Effect prints a colon after an error's name even if no message follows.
  return sanitizeText(tryOr(() => Cause.pretty(sanitized), UNREADABLE)).replace(/^(\S+): $/gm, "$1")
}

/** Replaces the error or the defect of a reason. */
export const mapReason = (reason: Cause.Reason<unknown>, map: (thrown: unknown) => unknown): Cause.Reason<unknown> => {
  if (reason._tag === "Interrupt") return reason
  const copy = reason._tag === "Fail"
    ? Cause.makeFailReason(map(reason.error))
    : Cause.makeDieReason(map(reason.defect))
  // Preserve Effect's annotations, which record where the failure occurred.
  return tryOr(() => copy.annotate(Context.makeUnsafe(new Map(reason.annotations))), copy)
}

/** Effect prints ten frames at most. */
const sanitizeFrame = ({ name, parent, stack }: StackFrame, depth = 1): StackFrame => ({
  name: sanitizeText(String(name), MAX_PART_CHARS),
  stack,
  parent: parent === undefined || depth >= MAX_PARTS ? undefined : sanitizeFrame(parent, depth + 1)
})

/** A logger prints the names of spans as stack frames, and such a name, like that of an activity, can have a user's text. */
const sanitizeFrames = (reason: Cause.Reason<unknown>): Cause.Reason<unknown> => {
  const frames = [Cause.StackTrace, Cause.InterruptorStackTrace].flatMap(({ key }) => {
    const frame = reason.annotations.get(key) as StackFrame | undefined
    return frame === undefined ? [] : [[key, sanitizeFrame(frame)] as const]
  })
  return frames.length === 0 ? reason : reason.annotate(Context.makeUnsafe(new Map(frames)), { overwrite: true })
}

/** Returns an equivalent `Cause` that contains only plain errors and primitives, and is safe to pass to a logger. */
export const sanitizeCause = (cause: Cause.Cause<unknown>): Cause.Cause<unknown> =>
  tryOr(
    () =>
      Cause.fromReasons(
        cause.reasons.slice(0, MAX_REASONS).map((reason) => sanitizeFrames(mapReason(reason, sanitizeThrown)))
      ),
    Cause.die(new Error(UNREADABLE))
  )

/** The plain errors that are shown in place of thrown objects. */
const rewrittenErrors = new WeakMap<object, Error>()

/** Makes this module apply `rewrite` to the texts of a thrown object and of its causes. The object itself is not changed. */
export const rewriteShownText = (thrown: unknown, rewrite: (text: string) => string): void => {
  if (!Predicate.isObjectOrArray(thrown)) return
  const copy = sanitizeThrown(thrown) as Error
  let hasChanged = false
  for (let error: unknown = copy; error instanceof Error; error = error.cause) {
    for (const key of Object.getOwnPropertyNames(error)) {
      const value: unknown = Reflect.get(error, key)
      // The name and the tag say what has failed, and are not made from data.
      if (key === "name" || key === "_tag" || (typeof value !== "string" && typeof value !== "number")) continue
      const text = rewrite(String(value))
      if (text !== String(value)) hasChanged = Reflect.set(error, key, text)
    }
  }
  if (hasChanged) rewrittenErrors.set(thrown, copy)
}

/** Converts a thrown value to a plain `Error`, or to a primitive that any encoder accepts. */
export const sanitizeThrown = (thrown: unknown, depth = 0): unknown => {
  switch (typeof thrown) {
    case "string":
      return thrown === "" ? "an error without a message" : sanitizeText(thrown)
    case "number":
    case "boolean":
    case "undefined":
      return thrown
    case "object":
      return thrown === null
        ? null
        : tryOr(() => toPlainError(rewrittenErrors.get(thrown) ?? thrown, depth), new Error(UNREADABLE))
    default:
      return formatValue(thrown)
  }
}

const needsCopy = (thrown: unknown, depth = 0): boolean =>
  rewrittenErrors.has(thrown as object) || SchemaIssue.isIssue(thrown) || (depth <= MAX_DEPTH && isError(thrown) &&
    (Boolean(describeByFields(thrown)?.message) || needsCopy(thrown.cause, depth + 1)))

/** Returns the `Cause` inside a wrapper, such as a handler's crash, if it has an error of `rewriteShownText`. */
const findRewrittenCause = (thrown: unknown): Cause.Cause<unknown> | undefined => {
  const cause = Predicate.hasProperty(thrown, "cause") ? thrown.cause : undefined
  const isRewritten = (reason: Cause.Reason<unknown>): boolean =>
    reason._tag !== "Interrupt" && rewrittenErrors.has((reason._tag === "Die" ? reason.defect : reason.error) as object)
  return Cause.isCause(cause) && cause.reasons.some(isRewritten) ? cause : undefined
}

/**
 * Prepares an error for a tracer or `Schema.Defect`, which keep its message but not its fields. If the error or one of its
 * causes has only fields, this returns a sanitized copy, whose message lists them. It does the same for a schema's issue,
 * which they would keep whole, although it can quote a redacted value, and for an error of `rewriteShownText`.
 */
export const withMessage = (thrown: unknown): unknown => {
  const cause = tryOr(() => findRewrittenCause(thrown), undefined)
  if (cause !== undefined) return sanitizeThrown(cause)
  return tryOr(() => needsCopy(thrown), false) ? sanitizeThrown(thrown) : thrown
}

/** Applies `withMessage` to the defects of an exit, or to its errors as well. */
export const withMessages = <A, E>(exit: Exit.Exit<A, E>, select: "defects" | "all"): Exit.Exit<A, E> => {
  if (Exit.isSuccess(exit)) return exit
  const reasons = exit.cause.reasons.map((reason) =>
    select === "all" || reason._tag === "Die" ? mapReason(reason, withMessage) as typeof reason : reason
  )
  return Exit.failCause(Cause.fromReasons(reasons))
}

/**
 * Changes a caller's copy of an error that was stored `withMessage`. Effect's RPC server sends the message of a defect to
 * its client, which must not learn the fields. The caller itself can still print them.
 */
export const moveFieldsToStack = (error: unknown): void => {
  if (!isError(error)) return
  const { message, name } = error
  if (isFieldList(message)) {
    defineHidden(error, "stack", `${name}\n    ${message}${framesOf(error)}`)
    defineHidden(error, "toString", () => formatHeader(name, message))
    defineHidden(error, "message", "")
  }
  moveFieldsToStack(error.cause)
}

/** Keeps Effect's HTTP and RPC servers from reporting a caller's copy of a failure that the library reports itself. */
export const markReported = <A>(error: A): A => {
  if (isError(error)) defineHidden(error, ErrorReporter.ignore, true)
  return error
}

/**
 * Names the field of an issue, which is the `cause` of Effect's "Schema validation failed", as from a workflow's `execute`.
 * The issue's message is left out, because a check can quote a redacted value.
 */
const describeIssue = (issue: SchemaIssue.Issue): string => {
  const path = SchemaIssue.makeFormatterStandardSchemaV1()(issue).issues[0]?.path ?? []
  return path.length === 0 ? "" : `at "${sanitizeText(path.map(String).join("."), MAX_PART_CHARS)}"`
}

const toPlainError = (thrown: object, depth: number): Error => {
  if (tryOr(() => Cause.isCause(thrown), false)) {
    return makeError("Cause", formatCause(thrown as Cause.Cause<unknown>), "", undefined)
  }
  if (tryOr(() => SchemaIssue.isIssue(thrown), false)) {
    return makeError("SchemaIssue", describeIssue(thrown as SchemaIssue.Issue), "", undefined)
  }
  const read = (key: string) => tryOr(() => Reflect.get(thrown, key), undefined)
  const isAtMaxDepth = depth >= MAX_DEPTH
  const { message, name, stack } = tryOr(() => describeByFields(thrown), undefined) ??
    { name: read("name"), message: readMessage(thrown), stack: read("stack") }
  const error = makeError(
    typeof name === "string" ? sanitizeText(name, MAX_PART_CHARS) : "Error",
    message,
    isAtMaxDepth ? "" : formatNestedErrors(read("errors"), depth),
    stack
  )
  for (const [key, value] of primitiveFields(thrown).slice(0, MAX_PARTS)) {
    // Applications filter errors by fields such as `_tag` and `code`.
    if (key in error || typeof value === "bigint") continue
    Object.assign(error, { [key]: typeof value === "string" ? sanitizeText(value, MAX_PART_CHARS) : value })
  }
  const cause = isAtMaxDepth ? undefined : read("cause")
  if (cause !== undefined && cause !== thrown) defineHidden(error, "cause", sanitizeThrown(cause, depth + 1))
  return error
}

/** Returns the tag or the name of an error that has no message, and `undefined` for any other value. */
const nameIfNoMessage = (thrown: object): unknown => {
  const { _tag, message } = thrown as Record<string, unknown>
  const hasText = typeof message === "string" ? message !== "" : !isError(thrown) && hasCustomToString(thrown)
  if (hasText) return undefined
  // The nested errors of an `AggregateError` serve as its message.
  return _tag ?? (isError(thrown) && message === "" && !("errors" in thrown) ? thrown.name : undefined)
}

const formatField = ([key, value]: readonly [string, unknown]): string => {
  const escape = (text: string) =>
    sanitizeText(JSON.stringify(prefixOf(text, MAX_PART_CHARS)).slice(1, -1), MAX_FIELD_CHARS)
  return `${escape(key)}: ${typeof value === "string" ? `"${escape(value)}"` : escape(formatValue(value))}`
}

/** Describes an error that has no message, as in `Rejected: { status: 503 }`. */
const describeByFields = (thrown: object) => {
  const rawName = nameIfNoMessage(thrown)
  if (typeof rawName !== "string") return undefined
  const name = sanitizeText(rawName, MAX_PART_CHARS)
  // Effect's type ids start with a tilde.
  const fields = primitiveFields(thrown)
    .filter(([key, value]) => !/^(_tag$|message$|stack$|~)/.test(key) && !(key === "name" && value === name))
  const texts = [...fields.slice(0, MAX_PARTS).map(formatField), ...fields.length > MAX_PARTS ? ["…"] : []]
  const message = texts.length === 0 ? "" : `{ ${texts.join(", ")} }`
  return { name, message, stack: formatHeader(name, message) + framesOf(thrown) }
}

/** Returns the stack without its first line. */
export const framesOf = (thrown: object): string =>
  "stack" in thrown && typeof thrown.stack === "string" ? thrown.stack.replace(/^.*/, "") : ""

const readMessage = (thrown: object): string => {
  const message = tryOr((): unknown => Reflect.get(thrown, "message"), new ReadFailed())
  if (typeof message === "string") return sanitizeText(message)
  if (message instanceof ReadFailed) return UNREADABLE
  return formatValue(thrown)
}

/** Sentinel for a `message` getter that threw. */
class ReadFailed {}

export const formatHeader = (name: string, message: string): string => message === "" ? name : `${name}: ${message}`

const defineHidden = (error: Error, key: string, value: unknown): void => {
  Object.defineProperty(error, key, { value, enumerable: false, configurable: true, writable: true })
}

/**
 * Creates a plain `Error`. `nestedErrors` goes directly after the message, so that truncating the stack does not remove
 * it.
 */
const makeError = (name: string, message: string, nestedErrors: string, thrownStack: unknown): Error => {
  const error = new Error(message + nestedErrors)
  const header = formatHeader(name, message)
  const stack = typeof thrownStack === "string" ? sanitizeText(thrownStack) : header
  defineHidden(error, "name", name)
  defineHidden(
    error,
    "stack",
    stack.startsWith(header) ? header + nestedErrors + stack.slice(header.length) : stack + nestedErrors
  )
  return error
}

/** Returns an error's own strings, numbers and booleans. A nested object, such as a request, can hold credentials. */
const primitiveFields = (thrown: object): ReadonlyArray<readonly [string, unknown]> =>
  tryOr(() => {
    const visible = Redactable.redact(thrown)
    if (typeof visible !== "object" || visible === null) return []
    return Object.keys(visible).slice(0, MAX_INSPECTED_FIELDS)
      .map((key) => [key, tryOr(() => Reflect.get(visible, key), undefined)] as const)
      .filter(([, value]) => ["string", "number", "bigint", "boolean"].includes(typeof value))
  }, [])

/** Formats the errors of an `AggregateError` as a suffix for its message. */
const formatNestedErrors = (errors: unknown, depth: number): string => {
  if (!tryOr(() => Array.isArray(errors), false)) return ""
  const firstErrors = tryOr(() => (errors as ReadonlyArray<unknown>).slice(0, MAX_PARTS), [UNREADABLE])
  return firstErrors.map((error) => {
    const sanitized = sanitizeThrown(error, depth + 1)
    const text = sanitized instanceof Error ? sanitized.stack! : formatValue(sanitized)
    return `\n  [errors]: ${sanitizeText(text, MAX_PART_CHARS)}`
  }).join("")
}
