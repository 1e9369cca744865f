/**
 * Programming mistakes: arguments that contradict their types or their documented ranges. Internal functions report
 * them as typed errors, because clients and admin operations receive such arguments from users. A public transaction
 * effect turns them into defects (decision 55).
 */
import * as Effect from "effect/Effect"

const MISTAKE_TAGS = [
  "InvalidOption",
  "InvalidPayload",
  "InvalidTuid",
  "InvalidData"
] as const

export interface Mistake {
  readonly _tag: typeof MISTAKE_TAGS[number]
}

const tags: ReadonlySet<unknown> = new Set(MISTAKE_TAGS)

/** Turns the programming mistakes among the errors of a library operation into defects. The defect is the error. */
export const dieOnMistake = <A, E, R>(effect: Effect.Effect<A, E, R>): Effect.Effect<A, Exclude<E, Mistake>, R> =>
  Effect.catchEager(
    effect,
    (error) =>
      tags.has((error as Partial<Mistake> | undefined)?._tag)
        ? Effect.die(error)
        : Effect.fail(error as Exclude<E, Mistake>)
  )
