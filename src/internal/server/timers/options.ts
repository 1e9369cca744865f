/**
 * When a timer is due, as programs say it: checked before anything is written.
 */
import type * as Cron from "effect/Cron"
import * as Predicate from "effect/Predicate"
import * as Result from "effect/Result"
import { formatValue } from "../../diagnostics/formatValue.ts"
import { durationToMillis, timeToMillis } from "../../encoding/timeInput.ts"
import { parseCronExpression } from "../../recurrence/cronExpression.ts"
import { fixedInterval, type RecurrenceRule } from "../../recurrence/occurrences.ts"
import { isTime } from "../../tenant/limits.ts"
import { InvalidOption } from "../definition/errors.ts"
import type { Missed, Recurrence } from "./storage.ts"

/** An id stands in a key. */
const ID_LIMIT_BYTES = 256

/** Timers that come more often would be a loop. */
const PERIOD_LEAST_MILLIS = 1_000

/** So long after any now there is still a time. */
const AHEAD_LIMIT_MILLIS = 10_000 * 366 * 86_400_000

/** Whether a timer can have this id. */
export const isId = (id: unknown): id is string =>
  typeof id === "string" && id !== "" && id.isWellFormed() && Buffer.byteLength(id) <= ID_LIMIT_BYTES

/** What a program asked for, checked. */
export interface Timing {
  readonly id: string | undefined
  /** When it is due first, by the clock of the transaction that sets it, and when it comes again. */
  readonly at: (nowMillis: number) => { readonly due: number; readonly recurrence: Recurrence | undefined }
}

type Checked = Result.Result<Timing, InvalidOption>

const KINDS = ["delay", "at", "every", "cron"] as const

const KNOWN: Readonly<Record<(typeof KINDS)[number], ReadonlyArray<string>>> = {
  delay: ["delay", "id", "idempotencyKey", "tuid"],
  at: ["at", "id", "idempotencyKey", "tuid"],
  every: ["every", "first", "missed", "id", "tuid"],
  cron: ["cron", "timeZone", "missed", "id", "tuid"]
}

/** The ticks of a timer that comes again; `undefined` where what is stored cannot be followed. */
export const ticksOf = (recurrence: Recurrence): RecurrenceRule | undefined => {
  if ("every" in recurrence) return fixedInterval(recurrence.first, recurrence.every)
  const { cron, timeZone } = recurrence
  return Result.getOrUndefined(Result.map(parseCronExpression({ cron, timeZone }), ({ recurrence }) => recurrence))
}

/** Checks when a timer is due; `server` is for the error. */
export const timingOf = (server: string, options: unknown): Checked => {
  const wrong = (option: string, problem: string) => Result.fail(new InvalidOption({ server, option, problem }))
  if (!Predicate.isObject(options)) {
    return wrong("options", `must say when, such as { delay: "30 minutes" }, not ${formatValue(options)}`)
  }
  const given = options as Readonly<Record<string, unknown>>
  const kinds = KINDS.filter((kind) => given[kind] !== undefined)
  const [kind] = kinds
  if (kind === undefined) return wrong("delay", `or one of at, every and cron must say when the timer is due`)
  if (kinds.length > 1) return wrong(kinds[1]!, `cannot be used together with ${kind}: a timer has one time`)
  const unknown = Object.keys(given).find((name) => given[name] !== undefined && !KNOWN[kind].includes(name))
  if (unknown !== undefined) return wrong(unknown, `is no option of a timer with ${kind}`)
  const { id } = given
  if (id !== undefined && !isId(id)) {
    return wrong("id", `must be a text of 1 to ${ID_LIMIT_BYTES} bytes, not ${formatValue(id)}`)
  }
  const missed = given["missed"] ?? "latest"
  if (missed !== "latest" && missed !== "skip") {
    return wrong("missed", `must be "latest" or "skip", not ${formatValue(missed)}`)
  }
  switch (kind) {
    case "delay":
      return delayOf(wrong, id, given["delay"])
    case "at":
      return atOf(wrong, id, given["at"])
    case "every":
      return everyOf(wrong, id, given, missed)
    case "cron":
      return cronOf(wrong, id, given, missed)
  }
}

type Wrong = (option: string, problem: string) => Result.Result<never, InvalidOption>

const delayOf = (wrong: Wrong, id: string | undefined, delay: unknown): Checked => {
  const millis = durationToMillis(delay)
  return millis >= 0 && millis <= AHEAD_LIMIT_MILLIS
    ? Result.succeed({ id, at: (now) => ({ due: Math.ceil(now + millis), recurrence: undefined }) })
    : wrong("delay", `must be a duration from zero to 10,000 years, not ${formatValue(delay)}`)
}

const atOf = (wrong: Wrong, id: string | undefined, at: unknown): Checked => {
  const millis = timeOf(at)
  return millis === undefined
    ? wrong("at", `must be a time, such as a Date, a DateTime or "2030-01-31T10:00:00Z", not ${formatValue(at)}`)
    : Result.succeed({ id, at: () => ({ due: Math.ceil(millis), recurrence: undefined }) })
}

const everyOf = (
  wrong: Wrong,
  id: string | undefined,
  given: Readonly<Record<string, unknown>>,
  missed: Missed
): Checked => {
  // due times are whole numbers: others lie elsewhere in the order of keys
  const period = Math.round(durationToMillis(given["every"]))
  if (!(period >= PERIOD_LEAST_MILLIS) || period > AHEAD_LIMIT_MILLIS) {
    return wrong("every", `must be a duration from a second to 10,000 years, not ${formatValue(given["every"])}`)
  }
  const first = given["first"] === undefined ? undefined : timeOf(given["first"])
  if (given["first"] !== undefined && first === undefined) {
    return wrong("first", `must be a time, not ${formatValue(given["first"])}`)
  }
  return Result.succeed({
    id,
    at: (now) => {
      const start = Math.ceil(first ?? now + period)
      // one in the past says where the grid lies
      const due = fixedInterval(start, period).next(now - 1)!
      // a start that nobody gave is kept as the grid alone: the clock that it comes from may be wrong
      return { due, recurrence: { every: period, first: first === undefined ? start % period : start, missed } }
    }
  })
}

const cronOf = (
  wrong: Wrong,
  id: string | undefined,
  given: Readonly<Record<string, unknown>>,
  missed: Missed
): Checked => {
  const { cron, timeZone } = given as { readonly cron: string | Cron.Cron; readonly timeZone?: string }
  return Result.match(parseCronExpression({ cron, timeZone }), {
    onFailure: ({ option, problem }) => wrong(option, problem),
    onSuccess: ({ text, recurrence, timeZone: zone }) =>
      Result.succeed({
        id,
        at: (now) => ({ due: recurrence.next(now)!, recurrence: { cron: text, timeZone: zone, missed } })
      })
  })
}

const timeOf = (input: unknown): number | undefined => {
  const millis = timeToMillis(input)
  return isTime(millis) ? millis : undefined
}
