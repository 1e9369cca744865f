/**
 * For code that does not use Effect: clients with promises, `AbortSignal`s and async iterators.
 *
 * @since 0.1.0
 */
export * as DgenPromise from "./DgenPromise.ts"
