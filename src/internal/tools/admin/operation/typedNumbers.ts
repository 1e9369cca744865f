/**
 * Refuses a number that an operator has typed for a string. `42` is read as a number, but many applications have strings
 * of digits as ids. A purge of the number would then report success, and leave the customer's data.
 *
 * The operation does not take the string instead: a repeated removal of the job 42 would then remove the job "42" too. Only
 * the tools make this check, because the values that a program passes to `Admin` have their types.
 */
import * as Effect from "effect/Effect"
import type { BackendError } from "../../../../BackendError.ts"
import type { Tenant } from "../../../../Tenant.ts"
import type * as Tuple from "../../../../Tuple.ts"
import { quoteArgument } from "../../../base/diagnostics/sanitize.ts"
import { allReads } from "../../../base/runtime/eager.ts"
import { printElement } from "../display/tupleSyntax.ts"
import type { InvalidOption } from "./errors.ts"
import * as Input from "./input.ts"
import { invalidOption } from "./refusals.ts"
import { runTransaction } from "./scan.ts"

/** Maximum number of readings of one value. That is all of them for up to five numbers. */
const MAX_READINGS = 32

/** Returns the value with each of its numbers as a string or as a number. The first reading has only strings. */
const readingsOf = (value: Tuple.Element): ReadonlyArray<Tuple.Element> => {
  if (typeof value === "number" || typeof value === "bigint") return [printElement(value), value]
  if (!Array.isArray(value)) return [value]
  const extend = (heads: ReadonlyArray<Tuple.Tuple>, element: Tuple.Element): ReadonlyArray<Tuple.Tuple> =>
    heads.flatMap((head) => readingsOf(element).map((reading) => [...head, reading])).slice(0, MAX_READINGS)
  return (value as Tuple.Tuple).reduce(extend, [[]])
}

export const hasNumber = (value: Tuple.Element): boolean => readingsOf(value).length > 1

/** Says how to type a value that has strings in the place of numbers. By default, all numbers are replaced. */
export const adviseQuotes = (value: Tuple.Element, meant: Tuple.Element = readingsOf(value)[0]!): string =>
  `If you mean a string, write ${printElement(meant)}, or in a shell ${quoteArgument(printElement(meant))}`

/** Fails if a field of a decoded input matches nothing, but would with strings in the place of its numbers. */
export const refuseNumbersForStrings = Effect.fnUntraced(function*(
  signature: Input.Signature,
  input: any
): Effect.fn.Return<void, InvalidOption | BackendError, Tenant> {
  for (const [name, { hasMatch }] of Object.entries(Input.fieldsOf(signature))) {
    const value: Tuple.Element | undefined = input[name]
    if (hasMatch === undefined || value === undefined || !hasNumber(value)) continue
    const matches = (reading: Tuple.Element) => Effect.orElseSucceed(hasMatch(reading, input), () => false)
    yield* runTransaction(Effect.fnUntraced(function*() {
      if (yield* matches(value)) return
      const readings = readingsOf(value)
      const meant = readings[(yield* allReads(readings.map(matches))).indexOf(true)]
      if (meant === undefined) return
      const finding = `is ${
        printElement(value)
      }, which matches nothing, because a number differs from a string of digits`
      return yield* invalidOption(name, `${finding}. Nothing was changed. ${adviseQuotes(value, meant)}`)
    }))
  }
})
