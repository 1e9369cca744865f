/**
 * The library's logging functions, and the guarded loggers that it provides to application code. Loggers are
 * application code too. An exception from a logger never reaches the caller. At worst, the log entry is lost.
 *
 * 1. All of the library's log entries are written here. Errors are sanitized before a logger receives them.
 * 2. If a logger throws on an entry with structured content, the entry is retried once with that content formatted as
 *    strings.
 * 3. A warning or an error that repeats earlier ones is counted (`repeats.ts`), and written only at the level `Debug`.
 */
import * as Cause from "effect/Cause"
import * as Clock from "effect/Clock"
import * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import { memoize, memoizeIdempotent } from "effect/Function"
import * as Logger from "effect/Logger"
import * as References from "effect/References"
import * as Tracer from "effect/Tracer"
import { sanitizeCause } from "../diagnostics/formatError.ts"
import { formatValue } from "../diagnostics/formatValue.ts"
import { tryOr } from "../diagnostics/safeInspection.ts"
import { sanitizeText } from "../diagnostics/sanitize.ts"
import { catchIfPromise } from "../diagnostics/unresolved.ts"
import { runForkClean } from "../platform/asyncContext.ts"
import { maskIds, splitDetail } from "./fingerprint.ts"
import { countIfRepeated } from "./repeats.ts"
import { telemetrySettings } from "./settings.ts"

type Loggers = ReadonlySet<Logger.Logger<unknown, unknown>>

type LogEntry = Logger.Options<unknown>

/** Enough to show the first retries of one failure, or a few of the servers that it affects. */
const FIRST_ENTRIES = 5

interface RepeatOptions {
  /** What the texts of repeated entries have in common. Default: the text without ids and numbers (`fingerprint.ts`). */
  readonly kind?: string
  readonly firstEntries?: number
  readonly id?: string
}

/** These functions log a message with an optional detail: a string, an error or a `Cause`. */
export const logError = (text: string, detail?: unknown): Effect.Effect<void> =>
  Effect.asVoid(logUnlessRepeated("Error", text, detail))
export const logWarning = (text: string, detail?: unknown, options?: RepeatOptions): Effect.Effect<void> =>
  Effect.asVoid(logUnlessRepeated("Warn", text, detail, options))
export const logDebug = (text: string, detail?: unknown): Effect.Effect<void> =>
  Effect.suspend(() => writeLog("Debug", sanitizeText(text), sanitizeDetail(detail)))

/**
 * Logs a warning that repeats only those with exactly the same text. `logWarning` ignores the ids and numbers in a text,
 * so it would count the warning about one execution as a repeat of that about another, and nobody would learn the second id.
 */
export const logDistinctWarning = (
  text: string,
  detail?: unknown,
  options?: Pick<RepeatOptions, "firstEntries">
): Effect.Effect<void> => Effect.asVoid(logUnlessRepeated("Warn", text, detail, { ...options, kind: text }))

type Level = "Error" | "Warn" | "Debug"

type Detail = string | Cause.Cause<unknown> | undefined

const sanitizeDetail = (detail: unknown): Detail => {
  if (detail === undefined) return undefined
  if (typeof detail === "string") return sanitizeText(detail)
  return sanitizeCause(Cause.isCause(detail) ? detail : Cause.fail(detail))
}

const writeLog = (level: Level, text: string, detail?: Detail): Effect.Effect<void> => {
  const log = Effect.logWithLevel(level)
  // Effect's default logger puts only a space between a text and its detail.
  const separator = typeof detail === "string" ? ":" : "."
  const entry = detail === undefined ? log(text) : log(text.replace(/[.:]?$/, separator), detail)
  return Effect.ignoreCause(withGuardedLoggers(entry))
}

let loggerCount = 0
const identify = memoize((_logger: object) => ({ id: loggerCount++ }))

/** An entry repeats only those that the same loggers have received. */
const describeDestination = (context: Context.Context<never>): string => {
  const loggers = guardedLoggers(Context.get(context, Logger.CurrentLoggers))
  return `${Array.from(loggers, (logger) => identify(logger).id)} ${Context.get(context, References.MinimumLogLevel)}`
}

/**
 * The errors of each tenant of `Tenant.makeMap` are counted apart, so that one customer's dead jobs do not hide another's.
 * Warnings are not, because an outage causes the same ones in every tenant.
 */
const describeTenant = (context: Context.Context<never>, level: Level): string => {
  const { tenant } = Context.get(context, References.CurrentLogAnnotations)
  return level === "Error" && typeof tenant === "string" ? tenant : ""
}

/** Returns the writer of a summary. It outlives the failure, so it must not retain the failed fiber or transaction. */
const makeSummarizer =
  (settings: Map<string, unknown>, level: Level, text: string, message: string) => (count: number) => {
    const summary = `${count} more ${count === 1 ? "entry" : "entries"} like this: ${text}`
    runForkClean(Context.makeUnsafe<never>(settings))(writeLog(level, summary, message || undefined))
  }

/** Logs or counts an entry. Returns its `id`, or that of the written entry that it repeats. */
export const logUnlessRepeated = (
  level: Level,
  rawText: string,
  rawDetail: unknown,
  { firstEntries = FIRST_ENTRIES, id = "", kind }: RepeatOptions = {}
): Effect.Effect<string> =>
  Effect.withFiber(({ context }) => {
    const text = sanitizeText(rawText)
    const detail = sanitizeDetail(rawDetail)
    const { message, origin } = splitDetail(detail ?? "")
    const repeatedId = countIfRepeated(Context.get(context, Clock.Clock), {
      group: [describeDestination(context), describeTenant(context, level), level, kind ?? maskIds(text), origin].join(
        " "
      ),
      message,
      firstEntries,
      id,
      summarize: makeSummarizer(telemetrySettings(context), level, text, message)
    })
    return Effect.as(writeLog(repeatedId === undefined ? level : "Debug", text, detail), repeatedId ?? id)
  })

/**
 * Returns an entry that names `span` as its span, and that a logger can still read after the fiber has ended. A logger
 * takes the annotations, the console and the span from the fiber, which drops them when it ends.
 */
export const detachEntry = (entry: LogEntry, span = entry.fiber.cache.span): LogEntry => {
  const { cache, context } = entry.fiber
  const fiber = Object.create(entry.fiber, {
    context: { value: span === cache.span ? context : Context.add(context, Tracer.ParentSpan, span!) },
    cache: { value: { ...cache, span } }
  })
  return { ...entry, fiber }
}

const withGuardedLoggers = (effect: Effect.Effect<void>): Effect.Effect<void> =>
  Effect.withFiber((fiber) =>
    Effect.provideService(effect, Logger.CurrentLoggers, guardedLoggers(fiber.getRef(Logger.CurrentLoggers)))
  )

const guardLogger = memoizeIdempotent((logger: Logger.Logger<unknown, unknown>): Logger.Logger<unknown, unknown> =>
  Logger.make((entry) => logSafely(logger, entry))
)

/** Returns wrappers of the loggers that never throw. */
export const guardedLoggers = memoizeIdempotent((loggers: Loggers): Loggers =>
  new Set(Array.from(loggers, guardLogger))
)

/** Passes an entry to a logger, and retries with strings if the logger throws. */
export const logSafely = (logger: Logger.Logger<unknown, unknown>, entry: LogEntry): void => {
  if (tryLog(logger, entry)) return
  const parts = Array.isArray(entry.message) ? entry.message : [entry.message]
  if (parts.every((part) => typeof part === "string") && entry.cause.reasons.length === 0) return
  tryLog(logger, { ...entry, message: parts.map(formatValue), cause: sanitizeCause(entry.cause) })
}

const tryLog = (logger: Logger.Logger<unknown, unknown>, entry: LogEntry): boolean =>
  tryOr(() => {
    catchIfPromise(logger.log(entry))
    return true
  }, false)
