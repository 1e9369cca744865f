/**
 * Steps of a store in this process, which wait for nothing. To everybody they are effects like any other; a transaction that
 * gets one as it is takes the step on the spot, and spares its fiber the way there and back.
 */
import * as Effect from "effect/Effect"
import type * as Exit from "effect/Exit"

const Step = Symbol("effect-dgen/stores/step")

interface Immediate<A, E> extends Effect.Effect<A, E> {
  [Step]?: () => Effect.Effect<A, E>
}

/** Like `Effect.suspend`, for a step that needs nothing of a fiber. */
export const immediate = <A, E>(step: () => Effect.Effect<A, E>): Effect.Effect<A, E> => {
  const effect: Immediate<A, E> = Effect.suspend(step)
  effect[Step] = step
  return effect
}

/** What is left of an effect after its step, if it is an immediate one: mostly an exit. Any other is left whole. */
export const takeStep = <A, E>(effect: Immediate<A, E>): Effect.Effect<A, E> => effect[Step]?.() ?? effect

/** Whether a read has its value already. */
export const isAnswered = <A, E>(read: Effect.Effect<A, E>): read is Exit.Success<A> =>
  (read as Partial<Exit.Exit<A, E>>)._tag === "Success"

type Answers<Reads> = { -readonly [K in keyof Reads]: Effect.Success<Reads[K]> }

/** The values of reads: those that have to travel do so side by side, and those that are there need no fiber. */
export const allReads = <const Reads extends ReadonlyArray<Effect.Effect<unknown>>>(
  reads: Reads
): Effect.Effect<Answers<Reads>> =>
  (reads.every(isAnswered)
    ? Effect.succeed(reads.map((read) => (read as Exit.Success<unknown>).value))
    : Effect.forEach(reads, (read) => read, { concurrency: "unbounded" })) as Effect.Effect<never>
