/** Searches a thrown value for an error that Effect, Node.js or an SDK has wrapped in others. */
import * as Cause from "effect/Cause"
import { tryOr } from "./safeInspection.ts"

/** Maximum number of values that a search visits. Errors can form cycles. */
const MAX_VISITS = 100

const wrappedIn = (value: any): ReadonlyArray<unknown> => {
  if (typeof value !== "object" || value === null) return []
  if (Cause.isCause(value)) {
    return value.reasons.flatMap((reason) =>
      reason._tag === "Interrupt" ? [] : [reason._tag === "Fail" ? reason.error : reason.defect]
    )
  }
  return [value.cause, value.reason, ...Array.isArray(value.errors) ? value.errors.slice(0, MAX_VISITS) : []]
}

/** Returns the outermost match among `thrown`, the reasons of a `Cause`, and the `cause`, `reason` and `errors` of an error. */
export const findWrapped = <A>(thrown: unknown, matches: (value: unknown) => value is A): A | undefined => {
  const values = [thrown]
  for (let i = 0; i < Math.min(values.length, MAX_VISITS); i++) {
    const value = values[i]
    if (matches(value)) return value
    values.push(...tryOr(() => wrappedIn(value).filter((inner) => inner !== undefined).slice(0, MAX_VISITS), []))
  }
  return undefined
}
