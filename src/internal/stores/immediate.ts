/**
 * Steps that wait for nothing: reads of a store in this process, the call of a handler. To everybody they are effects like any
 * other; who gets one as it is may take the step on the spot, and spare a fiber the way there and back.
 */
import * as Effect from "effect/Effect"
import type * as Exit from "effect/Exit"

const Step = Symbol("effect-dgen/stores/step")

interface Immediate<A, E, R> extends Effect.Effect<A, E, R> {
  [Step]?: () => Effect.Effect<A, E, R>
}

/** Like `Effect.suspend`, for a step that needs nothing of a fiber. */
export const immediate = <A, E, R>(step: () => Effect.Effect<A, E, R>): Effect.Effect<A, E, R> => {
  const effect: Immediate<A, E, R> = Effect.suspend(step)
  effect[Step] = step
  return effect
}

/** What is left of an effect after its step, if it is an immediate one: mostly an exit. Any other is left whole. */
export const takeStep = <A, E, R>(effect: Immediate<A, E, R>): Effect.Effect<A, E, R> => effect[Step]?.() ?? effect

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
