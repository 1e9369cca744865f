/**
 * Steps that wait for nothing: reads of a store in this process, the call of a handler. To everybody they are effects like any
 * other; who gets one as it is may take the step on the spot, and spare a fiber the way there and back.
 */
import * as Effect from "effect/Effect"
import * as Effectable from "effect/Effectable"
import type * as Exit from "effect/Exit"

/** A class of its own: a field more on one of Effect's costs more than the step. */
class Step<A, E, R> extends Effectable.Class<A, E, R> {
  readonly #step: () => Effect.Effect<A, E, R>

  constructor(step: () => Effect.Effect<A, E, R>) {
    super()
    this.#step = step
  }

  asEffect(): Effect.Effect<A, E, R> {
    return this.#step()
  }
}

/** Like `Effect.suspend`, for a step that needs nothing of a fiber. */
export const immediate = <A, E, R>(step: () => Effect.Effect<A, E, R>): Effect.Effect<A, E, R> => new Step(step)

/** What is left of an effect after its step, if it is an immediate one: mostly an exit. Any other is left whole. */
export const takeStep = <A, E, R>(effect: Effect.Effect<A, E, R>): Effect.Effect<A, E, R> =>
  effect instanceof Step ? (effect as Step<A, E, R>).asEffect() : effect

/** Whether a read has its value already. */
export const isAnswered = <A, E>(read: Effect.Effect<A, E>): read is Exit.Success<A> =>
  (read as Partial<Exit.Exit<A, E>>)._tag === "Success"

type Answers<Reads> = { -readonly [K in keyof Reads]: Effect.Success<Reads[K]> }

/** The values of reads: those that have to travel do so side by side, and those that are there need no fiber. */
export const allReads = <const Reads extends ReadonlyArray<Effect.Effect<unknown>>>(
  reads: Reads
): Effect.Effect<Answers<Reads>> => {
  const values: Array<unknown> = []
  const travelling: Array<Effect.Effect<unknown>> = []
  reads.forEach((read, at) => {
    if (isAnswered(read)) values[at] = read.value
    else travelling.push(Effect.map(read, (value) => values[at] = value))
  })
  if (travelling.length === 0) return Effect.succeed(values as Answers<Reads>)
  const all = travelling.length === 1
    ? travelling[0]!
    : Effect.all(travelling, { concurrency: "unbounded", discard: true })
  return Effect.as(all, values as Answers<Reads>)
}
