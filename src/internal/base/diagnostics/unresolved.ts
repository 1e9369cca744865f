/**
 * Recognizes an _unresolved_ result: a promise, an effect or a generator that a function of the application has returned
 * in place of its value. The compiler refuses such a function, but Node runs TypeScript without checking its types.
 *
 * The library does not wait for such a promise, so its rejection would end the process before the mistake is reported.
 * Every call of an application's function therefore passes the result to one of these functions.
 */
import * as Effect from "effect/Effect"
import { constVoid } from "effect/Function"
import * as Predicate from "effect/Predicate"
import * as Schema from "effect/Schema"
import { isError } from "../platform/realms.ts"
import { tryOr } from "./safeInspection.ts"

/**
 * Returns whether a value is a promise, and if so handles its rejection. The value's own `then` is not called, because
 * that would start the work of a lazy one, such as the query of an ORM.
 */
export const catchIfPromise = (value: unknown, onRejected: (reason: unknown) => void = constVoid): boolean => {
  if (!tryOr(() => Predicate.isPromiseLike(value), false)) return false
  tryOr(() => Promise.prototype.then.call(value, undefined, onRejected), undefined)
  return true
}

/** Errors and exits are effects too, but can be data. A struct without required fields would accept any effect. */
const isData = (effect: unknown, schema: Schema.Constraint | undefined): boolean =>
  isError(effect) ||
  (schema !== undefined && ["Declaration", "Union", "Suspend"].includes(schema.ast._tag) &&
    Schema.is(schema as Schema.Top)(effect))

/** Names an unresolved result, such as "a promise". Returns `undefined` for a plain value, whose schema is `schema`. */
export const describeUnresolved = (value: unknown, schema?: Schema.Constraint): string | undefined => {
  if (catchIfPromise(value)) return "a promise"
  return tryOr(() => {
    // `isEffect` looks only for a property with a certain name, which a record of a user's keys can have too.
    const isEffect: boolean = Predicate.isIterable(value) && Effect.isEffect(value)
    if (isEffect) return isData(value, schema) ? undefined : "an effect"
    const isGenerator = Predicate.hasProperty(value, Symbol.toStringTag) &&
      String(value[Symbol.toStringTag]).endsWith("Generator")
    return isGenerator ? "a generator" : undefined
  }, undefined)
}

/** Returns the result of the function `subject`. Throws a `TypeError` if it is unresolved. */
export const requirePlain = <A>(subject: string, value: A, schema?: Schema.Constraint): A => {
  const kind = describeUnresolved(value, schema)
  if (kind === undefined) return value
  throw new TypeError(`${subject} must return a plain value, not ${kind}`)
}

/** Returns the error for a handler's result that is not an effect. */
export const notAnEffect = (result: unknown): TypeError =>
  new TypeError(
    `a handler must return an Effect${catchIfPromise(result) ? ", so it cannot be async" : ""}. ` +
      "Wrap a promise with Effect.promise, except in a transaction or a workflow's function"
  )
