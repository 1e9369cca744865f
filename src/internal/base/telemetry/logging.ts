/**
 * The library's logging functions, and the guarded loggers that it provides to application code. Loggers are
 * application code too. An exception from a logger never reaches the caller. At worst, the log entry is lost.
 *
 * 1. All of the library's log entries are written here. Errors are sanitized before a logger receives them.
 * 2. If a logger throws on an entry with structured content, the entry is retried once with that content formatted as
 *    strings.
 */
import * as Cause from "effect/Cause"
import * as Effect from "effect/Effect"
import { memoizeIdempotent } from "effect/Function"
import * as Logger from "effect/Logger"
import * as Predicate from "effect/Predicate"
import { sanitizeCause } from "../diagnostics/formatError.ts"
import { formatValue, tryOr } from "../diagnostics/formatValue.ts"
import { sanitizeText } from "../diagnostics/sanitize.ts"

type Loggers = ReadonlySet<Logger.Logger<unknown, unknown>>

type LogEntry = Logger.Options<unknown>

/** These functions log a message with an optional detail: a string, an error or a `Cause`. */
export const logError = (text: string, detail?: unknown): Effect.Effect<void> => writeLog(Effect.logError, text, detail)
export const logWarning = (text: string, detail?: unknown): Effect.Effect<void> =>
  writeLog(Effect.logWarning, text, detail)
export const logDebug = (text: string, detail?: unknown): Effect.Effect<void> => writeLog(Effect.logDebug, text, detail)

const writeLog = (
  log: (...message: ReadonlyArray<unknown>) => Effect.Effect<void>,
  text: string,
  detail: unknown
): Effect.Effect<void> =>
  Effect.suspend(() => {
    const message: Array<unknown> = [sanitizeText(text)]
    if (typeof detail === "string") message.push(sanitizeText(detail))
    else if (detail !== undefined) message.push(sanitizeCause(Cause.isCause(detail) ? detail : Cause.fail(detail)))
    return Effect.ignoreCause(withGuardedLoggers(log(...message)))
  })

const withGuardedLoggers = (effect: Effect.Effect<void>): Effect.Effect<void> =>
  Effect.withFiber((fiber) =>
    Effect.provideService(effect, Logger.CurrentLoggers, guardedLoggers(fiber.getRef(Logger.CurrentLoggers)))
  )

/** Returns wrappers of the loggers that never throw. */
export const guardedLoggers = memoizeIdempotent((loggers: Loggers): Loggers =>
  new Set(Array.from(loggers, (logger) => Logger.make<unknown, void>((entry) => logSafely(logger, entry))))
)

/** Passes an entry to a logger, and retries with strings if the logger throws (invariant 2). */
export const logSafely = (logger: Logger.Logger<unknown, unknown>, entry: LogEntry): void => {
  if (tryLog(logger, entry)) return
  const parts = Array.isArray(entry.message) ? entry.message : [entry.message]
  if (parts.every((part) => typeof part === "string") && entry.cause.reasons.length === 0) return
  tryLog(logger, { ...entry, message: parts.map(formatValue), cause: sanitizeCause(entry.cause) })
}

const tryLog = (logger: Logger.Logger<unknown, unknown>, entry: LogEntry): boolean =>
  tryOr(() => {
    const result = logger.log(entry)
    // An unhandled rejection would terminate the process.
    if (Predicate.isPromiseLike(result)) Promise.resolve(result).catch(() => {})
    return true
  }, false)
