/**
 * Steps that wait for nothing: reads of a store in this process, the call of a handler. To everybody they are effects like any
 * other; who gets one as it is may take the step on the spot, and spare a fiber the way there and back.
 */
import * as Effect from "effect/Effect"
import * as Effectable from "effect/Effectable"
import type * as Exit from "effect/Exit"

/** A class of its own: a field more on one of Effect's costs more than the step. */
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

/** Like `Effect.suspend`, for a step that needs nothing of a fiber. */
export const suspendEager = <A, E, R>(thunk: () => Effect.Effect<A, E, R>): Effect.Effect<A, E, R> => new EagerEffect(thunk)

/** What is left of an effect after its step, if it is an immediate one: mostly an exit. Any other is left whole. */
export const evaluateEager = <A, E, R>(effect: Effect.Effect<A, E, R>): Effect.Effect<A, E, R> =>
  effect instanceof EagerEffect ? (effect as EagerEffect<A, E, R>).asEffect() : effect

/** Whether a read has its value already. */
export const isResolved = <A, E>(read: Effect.Effect<A, E>): read is Exit.Success<A> =>
  (read as Partial<Exit.Exit<A, E>>)._tag === "Success"

type ReadResults<Reads> = { -readonly [K in keyof Reads]: Effect.Success<Reads[K]> }

/** The values of reads: those that have to travel do so side by side, and those that are there need no fiber. */
export const allReads = <const Reads extends ReadonlyArray<Effect.Effect<unknown>>>(
  reads: Reads
): Effect.Effect<ReadResults<Reads>> => {
  const values: Array<unknown> = []
  const pending: Array<Effect.Effect<unknown>> = []
  reads.forEach((read, index) => {
    if (isResolved(read)) values[index] = read.value
    else pending.push(Effect.map(read, (value) => values[index] = value))
  })
  if (pending.length === 0) return Effect.succeed(values as ReadResults<Reads>)
  const all = pending.length === 1
    ? pending[0]!
    : Effect.all(pending, { concurrency: "unbounded", discard: true })
  return Effect.as(all, values as ReadResults<Reads>)
}
