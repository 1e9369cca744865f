/** The paging options that all admin lists share, and the failures with which admin operations reject an input. */
import * as Effect from "effect/Effect"
import { formatArgument } from "../../../base/diagnostics/formatValue.ts"
import { RefusedByTarget } from "../../../base/diagnostics/invalidOption.ts"
import * as Cursor from "../../../base/encoding/cursor.ts"
import { InvalidOption } from "./errors.ts"

/**
 * Selects one page of a list. Each operation documents its default and maximum `limit`.
 *
 * @stability unstable
 */
export interface ListOptions {
  /** Maximum number of items in the page. */
  readonly limit?: number | undefined
  /** The `cursor` of the previous page. Omit it for the first page. */
  readonly cursor?: string | undefined
}

export const invalidOption = (option: string, problem: string): Effect.Effect<never, InvalidOption> =>
  Effect.fail(new InvalidOption({ option, problem }))

/** Fails for a valid name whose object does not allow the operation, such as a requeue of a running durable action. */
export const refusedByTarget = (option: string, problem: string): Effect.Effect<never, InvalidOption> =>
  Effect.fail(new RefusedByTarget({ option, problem }))

/** Fails because an object is no longer as the operator has confirmed it. `option` is the one that described it. */
export const refuseChanged = (option: string, change: string): Effect.Effect<never, InvalidOption> =>
  refusedByTarget(
    option,
    `is out of date, because ${change}. Nothing was changed. Check again, and repeat the operation`
  )

/** Validates the format of a cursor. `Operation.list` does this for every list. */
export const validateCursor = (cursor: unknown): Effect.Effect<void, InvalidOption> =>
  cursor === undefined || Cursor.isCursor(cursor) ? Effect.void : invalidCursor(cursor)

export const invalidCursor = (cursor: unknown): Effect.Effect<never, InvalidOption> =>
  invalidOption("cursor", `must be ${Cursor.EXPECTED}, not ${formatArgument(cursor)}`)
