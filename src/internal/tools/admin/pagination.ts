/** The options of admin lists, and their validation. */
import type * as Duration from "effect/Duration"
import * as Effect from "effect/Effect"
import * as Predicate from "effect/Predicate"
import { formatValue } from "../../diagnostics/formatValue.ts"
import * as Cursor from "../../encoding/cursor.ts"
import { durationToMillis } from "../../encoding/timeInput.ts"
import { InvalidOption } from "./errors.ts"

/**
 * Selects one page of a list. Each operation documents its default and maximum `limit`.
 *
 * @since 0.1.0
 * @category models
 */
export interface ListOptions {
  /** Maximum number of items in the page. */
  readonly limit?: number | undefined
  /** The `cursor` of the previous page. Omit it for the first page. */
  readonly cursor?: string | undefined
}

/** Validates that `options` is an object. Returns an empty object for `undefined`. */
export const validateOptions = <O extends object>(options: O | undefined): Effect.Effect<O, InvalidOption> =>
  options === undefined || Predicate.isObject(options)
    ? Effect.succeed(options ?? {} as O)
    : invalidOption("options", `must be an object, not ${formatValue(options)}`)

export const invalidOption = (option: string, problem: string): Effect.Effect<never, InvalidOption> =>
  Effect.fail(new InvalidOption({ option, problem }))

/** Validates that `limit` is an integer from 1 to `max`. Returns `fallback` for `undefined`. */
export const validateLimit = (
  limit: unknown,
  fallback: number,
  max: number,
  option = "limit"
): Effect.Effect<number, InvalidOption> =>
  limit === undefined
    ? Effect.succeed(fallback)
    : Number.isInteger(limit) && (limit as number) >= 1 && (limit as number) <= max
    ? Effect.succeed(limit as number)
    : invalidOption(option, `must be an integer from 1 to ${max}, not ${formatValue(limit)}`)

/** Validates a non-negative duration and returns it in milliseconds. Returns `fallback` for `undefined`. */
export const validateDuration = (
  option: string,
  input: Duration.Input | undefined,
  fallback: number
): Effect.Effect<number, InvalidOption> =>
  Effect.suspend(() => {
    if (input === undefined) return Effect.succeed(fallback)
    const millis = durationToMillis(input)
    return millis >= 0
      ? Effect.succeed(millis)
      : invalidOption(option, `must be a duration such as "10 minutes", not ${formatValue(input)}`)
  })

/** Validates the format of a cursor. `Operation.list` does this for every list. */
export const validateCursor = (cursor: unknown): Effect.Effect<void, InvalidOption> =>
  cursor === undefined || Cursor.isCursor(cursor) ? Effect.void : invalidCursor(cursor)

export const invalidCursor = (cursor: unknown): Effect.Effect<never, InvalidOption> =>
  invalidOption("cursor", `must be ${Cursor.EXPECTED}, not ${formatValue(cursor)}`)
