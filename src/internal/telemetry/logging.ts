/**
 * What the library logs, and the loggers that it lends to what it runs. Loggers are code of their users: one that
 * throws costs its own line and nothing else.
 *
 * 1. Every line of the library is written here. What it tells of errors is rendered before a logger sees it.
 * 2. A line that its logger cannot take, because of what is in it, is offered to it once more as text.
 */
import * as Cause from "effect/Cause"
import * as Effect from "effect/Effect"
import * as Logger from "effect/Logger"
import * as Predicate from "effect/Predicate"
import { sanitizeCause } from "../diagnostics/formatError.ts"
import { tryOr, formatValue } from "../diagnostics/formatValue.ts"
import { sanitizeText } from "../diagnostics/sanitize.ts"

type Loggers = ReadonlySet<Logger.Logger<unknown, unknown>>

type LogEntry = Logger.Options<unknown>

/** The lines of the library: a text, and what it is about. */
export const logError = (text: string, detail?: unknown): Effect.Effect<void> => writeLog(Effect.logError, text, detail)
export const logWarning = (text: string, detail?: unknown): Effect.Effect<void> => writeLog(Effect.logWarning, text, detail)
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

const guardedCache = new WeakMap<Loggers, Loggers>()

/** The same loggers, and whatever they throw is theirs alone. */
export const guardedLoggers = (loggers: Loggers): Loggers => {
  let guarded = guardedCache.get(loggers)
  if (guarded === undefined) {
    guarded = new Set(Array.from(loggers, (logger) => Logger.make<unknown, void>((entry) => logSafely(logger, entry))))
    guardedCache.set(loggers, guarded)
    // what is guarded already is lent on as it is
    guardedCache.set(guarded, guarded)
  }
  return guarded
}

/** Gives a line to a logger (2). */
export const logSafely = (logger: Logger.Logger<unknown, unknown>, entry: LogEntry): void => {
  if (tryLog(logger, entry)) return
  const parts = Array.isArray(entry.message) ? entry.message : [entry.message]
  if (parts.every((part) => typeof part === "string") && entry.cause.reasons.length === 0) return
  tryLog(logger, { ...entry, message: parts.map(formatValue), cause: sanitizeCause(entry.cause) })
}

const tryLog = (logger: Logger.Logger<unknown, unknown>, entry: LogEntry): boolean =>
  tryOr(() => {
    const result = logger.log(entry)
    // a rejection that nobody sees ends the process
    if (Predicate.isPromiseLike(result)) Promise.resolve(result).catch(() => {})
    return true
  }, false)
