/**
 * Eager evaluation of synchronous effects, such as reads from an in-process store and handler calls. An eager effect
 * behaves like any other effect. `evaluateEager` can also run it directly, without the fiber's run loop, unless a
 * combinator has wrapped it.
 */
import * as Deferred from "effect/Deferred"
import * as Effect from "effect/Effect"
import * as Effectable from "effect/Effectable"
import type * as Exit from "effect/Exit"
import { pollDeferred } from "../platform/effectInternals.ts"

/**
 * An effect with a thunk that can be run directly. It is a separate class, because adding a field to one of Effect's
 * own objects costs more than running the thunk.
 */
class EagerEffect<A, E, R> extends Effectable.Class<A, E, R> {
  readonly #thunk: () => Effect.Effect<A, E, R>

  constructor(thunk: () => Effect.Effect<A, E, R>) {
    super()
    this.#thunk = thunk
  }

  asEffect(): Effect.Effect<A, E, R> {
    return this.#thunk()
  }
}

/** Like `Effect.suspend`, but `evaluateEager` can run the thunk outside a fiber. */
export const suspendEager = <A, E, R>(thunk: () => Effect.Effect<A, E, R>): Effect.Effect<A, E, R> =>
  new EagerEffect(thunk)

/** Runs the thunk of an eager effect and returns its result, usually an `Exit`. Returns any other effect unchanged. */
export const evaluateEager = <A, E, R>(effect: Effect.Effect<A, E, R>): Effect.Effect<A, E, R> =>
  effect instanceof EagerEffect ? (effect as EagerEffect<A, E, R>).asEffect() : effect

/** Returns whether an effect is already a successful `Exit`. */
export const isResolved = <A, E>(read: Effect.Effect<A, E>): read is Exit.Success<A> =>
  (read as Partial<Exit.Exit<A, E>>)._tag === "Success"

/** Like `Deferred.await`, but returns the result itself if the deferred is already complete. */
export const awaitEager = <A, E>(deferred: Deferred.Deferred<A, E>): Effect.Effect<A, E> =>
  pollDeferred(deferred) ?? Deferred.await(deferred)

type ReadResults<Reads> = { -readonly [K in keyof Reads]: Effect.Success<Reads[K]> }

/** Collects the results of several reads. Pending reads run concurrently, and resolved reads need no fiber. */
export const allReads = <const Reads extends ReadonlyArray<Effect.Effect<unknown, unknown>>>(
  reads: Reads
): Effect.Effect<ReadResults<Reads>, Effect.Error<Reads[number]>> => {
  const all = reads as ReadonlyArray<Effect.Effect<unknown, Effect.Error<Reads[number]>>>
  const values = Array<unknown>(reads.length) as ReadResults<Reads> & Array<unknown>
  let pending: Array<(typeof all)[number]> | undefined
  for (let index = 0; index < all.length; index++) {
    const read = all[index]!
    if (isResolved(read)) {
      values[index] = read.value
      continue
    }
    pending ??= []
    pending.push(Effect.map(read, (value) => {
      values[index] = value
    }))
  }
  if (pending === undefined) return Effect.succeed(values)
  return Effect.as(
    pending.length === 1 ? pending[0]! : Effect.all(pending, { concurrency: "unbounded", discard: true }),
    values
  )
}
