/**
 * Makes a state unchangeable. A write skips each part that is the same object as before, so a change in place would be
 * acknowledged, and then lost with the cached state.
 *
 * A state is frozen when it is loaded for its handlers, and a write freezes each part that it decodes. No write
 * therefore visits an unchanged part. Classes that are not in `containers.ts` stay as they are, because some cache
 * values in themselves: a frozen `BigDecimal` throws when it is formatted.
 */
import { memoize } from "effect/Function"
import { tryOr } from "../../base/diagnostics/safeInspection.ts"
import { containerOf } from "./containers.ts"

/** Freezing does not stop the methods of a `Map`, a `Set` or a `Date`, so such a value gets a prototype whose methods throw. */
const guardsOf = memoize((mutators: RegExp) =>
  memoize((prototype: object): object => {
    const guard = Object.create(prototype)
    for (const name of Object.getOwnPropertyNames(prototype).filter((name) => mutators.test(name))) {
      const refuse = () => {
        throw new TypeError(`Cannot call ${name} on a frozen ${prototype.constructor.name}`)
      }
      Object.defineProperty(guard, name, { value: refuse })
    }
    return guard
  })
)

/** The objects that were frozen already. A constructor may freeze its instance and not its parts, so each is visited once. */
const revisited = new WeakSet<object>()

/** Freezes a value and all its parts, and returns it. */
export const freezeDeep = <A>(value: A): A => {
  if (typeof value !== "object" || value === null) return value
  const container = containerOf(value)
  if (container === undefined) return value
  const { mutators } = container
  if (Object.isFrozen(value)) {
    if (revisited.has(value)) return value
    revisited.add(value)
  } else if (mutators !== undefined) {
    if (mutators !== "none") Object.setPrototypeOf(value, guardsOf(mutators)(Object.getPrototypeOf(value)))
    Object.freeze(value)
  }
  for (const part of container.partsOf(value)) freezeDeep(part)
  return value
}

/** Matches the errors of V8, of JavaScriptCore and of this module for a change of a frozen value. */
const FROZEN_ERROR_PATTERN =
  /read ?only property|not extensible|(Cannot|Unable to) (delete|redefine|define|add) property|sealed array|on a frozen/

export const isFrozenError = (defect: unknown): defect is TypeError =>
  // A defect that throws when it is inspected is no such error.
  tryOr(() => (defect as Error).name === "TypeError" && FROZEN_ERROR_PATTERN.test((defect as Error).message), false)
