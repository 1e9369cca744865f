/** Parses and validates the options that say when a timer is due. */
import type * as Cron from "effect/Cron"
import * as Predicate from "effect/Predicate"
import * as Result from "effect/Result"
import { formatValue } from "../../diagnostics/formatValue.ts"
import { durationToMillis, timeToMillis } from "../../encoding/timeInput.ts"
import { parseCronExpression } from "../../recurrence/cronExpression.ts"
import { fixedInterval, type RecurrenceRule } from "../../recurrence/occurrences.ts"
import { isTime } from "../../tenant/limits.ts"
import { InvalidOption } from "../definition/errors.ts"
import type { MissedOccurrencePolicy, TimerRecurrence } from "./storage.ts"

/** Maximum length of a timer id in bytes. The id is part of a key. */
const MAX_ID_BYTES = 256

/** Minimum period of a repeating timer in milliseconds. A shorter period would amount to a busy loop. */
const MIN_PERIOD_MILLIS = 1_000

/** Maximum delay or period in milliseconds. Adding it to the current time still gives a valid time. */
const MAX_DELAY_MILLIS = 10_000 * 366 * 86_400_000

export const isTimerId = (id: unknown): id is string =>
  typeof id === "string" && id !== "" && id.isWellFormed() && Buffer.byteLength(id) <= MAX_ID_BYTES

/** The validated options of a timer. */
export interface TimerSpec {
  readonly id: string | undefined
  /** Computes the first due time and the recurrence from the time of the transaction that sets the timer. */
  readonly resolve: (nowMillis: number) => { readonly due: number; readonly recurrence: TimerRecurrence | undefined }
}

type ParseResult = Result.Result<TimerSpec, InvalidOption>

const KINDS = ["delay", "at", "every", "cron"] as const

const OPTIONS_BY_KIND: Readonly<Record<(typeof KINDS)[number], ReadonlyArray<string>>> = {
  delay: ["delay", "id", "idempotencyKey", "tuid"],
  at: ["at", "id", "idempotencyKey", "tuid"],
  every: ["every", "first", "missed", "id", "tuid"],
  cron: ["cron", "timeZone", "missed", "id", "tuid"]
}

/** Returns the occurrences of a repeating timer, or `undefined` if the stored schedule is invalid. */
export const toOccurrences = (recurrence: TimerRecurrence): RecurrenceRule | undefined => {
  if ("every" in recurrence) return fixedInterval(recurrence.first, recurrence.every)
  const { cron, timeZone } = recurrence
  return Result.getOrUndefined(Result.map(parseCronExpression({ cron, timeZone }), ({ recurrence }) => recurrence))
}

/** Validates timer options. `server` is used only in errors. */
export const parseTimerOptions = (server: string, options: unknown): ParseResult => {
  const invalid = (option: string, problem: string) => Result.fail(new InvalidOption({ server, option, problem }))
  if (!Predicate.isObject(options)) {
    return invalid("options", `must specify a due time, such as { delay: "30 minutes" }, not ${formatValue(options)}`)
  }
  const fields = options as Readonly<Record<string, unknown>>
  const kinds = KINDS.filter((kind) => fields[kind] !== undefined)
  const [kind] = kinds
  if (kind === undefined) return invalid("delay", "or one of at, every and cron is required")
  if (kinds.length > 1) return invalid(kinds[1]!, `cannot be used together with ${kind}: specify only one of them`)
  const unknown = Object.keys(fields).find((name) =>
    fields[name] !== undefined && !OPTIONS_BY_KIND[kind].includes(name)
  )
  if (unknown !== undefined) return invalid(unknown, `is not an option of a timer that uses ${kind}`)
  const { id } = fields
  if (id !== undefined && !isTimerId(id)) {
    return invalid("id", `must be a string of 1 to ${MAX_ID_BYTES} bytes, not ${formatValue(id)}`)
  }
  const missed = fields["missed"] ?? "latest"
  if (missed !== "latest" && missed !== "skip") {
    return invalid("missed", `must be "latest" or "skip", not ${formatValue(missed)}`)
  }
  switch (kind) {
    case "delay":
      return parseDelay(invalid, id, fields["delay"])
    case "at":
      return parseAt(invalid, id, fields["at"])
    case "every":
      return parseEvery(invalid, id, fields, missed)
    case "cron":
      return parseCron(invalid, id, fields, missed)
  }
}

type FailWithInvalidOption = (option: string, problem: string) => Result.Result<never, InvalidOption>

const parseDelay = (invalid: FailWithInvalidOption, id: string | undefined, delay: unknown): ParseResult => {
  const millis = durationToMillis(delay)
  return millis >= 0 && millis <= MAX_DELAY_MILLIS
    ? Result.succeed({ id, resolve: (now) => ({ due: Math.ceil(now + millis), recurrence: undefined }) })
    : invalid("delay", `must be a duration from zero to 10,000 years, not ${formatValue(delay)}`)
}

const parseAt = (invalid: FailWithInvalidOption, id: string | undefined, at: unknown): ParseResult => {
  const millis = parseTime(at)
  return millis === undefined
    ? invalid("at", `must be a time, such as a Date, a DateTime or "2030-01-31T10:00:00Z", not ${formatValue(at)}`)
    : Result.succeed({ id, resolve: () => ({ due: Math.ceil(millis), recurrence: undefined }) })
}

const parseEvery = (
  invalid: FailWithInvalidOption,
  id: string | undefined,
  fields: Readonly<Record<string, unknown>>,
  missed: MissedOccurrencePolicy
): ParseResult => {
  // Due times must be integers. The tuple encoding sorts all floats after all integers, so a fraction would break the
  // order of the timer keys.
  const period = Math.round(durationToMillis(fields["every"]))
  if (!(period >= MIN_PERIOD_MILLIS) || period > MAX_DELAY_MILLIS) {
    return invalid("every", `must be a duration from 1 second to 10,000 years, not ${formatValue(fields["every"])}`)
  }
  const first = fields["first"] === undefined ? undefined : parseTime(fields["first"])
  if (fields["first"] !== undefined && first === undefined) {
    return invalid("first", `must be a time, not ${formatValue(fields["first"])}`)
  }
  return Result.succeed({
    id,
    resolve: (now) => {
      const start = Math.ceil(first ?? now + period)
      // If `start` is in the past, the timer is first due at the next whole number of periods after `start`.
      const due = fixedInterval(start, period).next(now - 1)!
      // Without an explicit `first`, `start` comes from this process's clock, which may be far ahead. Store only its
      // offset within the period, so that the timer can be rescheduled to an earlier time.
      return { due, recurrence: { every: period, first: first === undefined ? start % period : start, missed } }
    }
  })
}

const parseCron = (
  invalid: FailWithInvalidOption,
  id: string | undefined,
  fields: Readonly<Record<string, unknown>>,
  missed: MissedOccurrencePolicy
): ParseResult => {
  const { cron, timeZone } = fields as { readonly cron: string | Cron.Cron; readonly timeZone?: string }
  return Result.match(parseCronExpression({ cron, timeZone }), {
    onFailure: ({ option, problem }) => invalid(option, problem),
    onSuccess: ({ text, recurrence, timeZone: zone }) =>
      Result.succeed({
        id,
        resolve: (now) => ({ due: recurrence.next(now)!, recurrence: { cron: text, timeZone: zone, missed } })
      })
  })
}

const parseTime = (input: unknown): number | undefined => {
  const millis = timeToMillis(input)
  return isTime(millis) ? millis : undefined
}
