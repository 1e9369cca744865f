/**
 * Runs a request a second time, so that its authorization is repeated. The runs of one request share the results of the
 * steps that must not be repeated, such as redeeming a one-time ticket.
 */
import * as Effect from "effect/Effect"
import { optionalReference } from "../../../base/runtime/optionalReference.ts"

interface Run {
  /** The results of the request's steps, by name. */
  readonly results: Map<string, unknown>
  readonly isRepeated: boolean
}

/** `undefined` if the request cannot run twice. */
const CurrentRun = optionalReference<Run>("DgenProxy/Run")

/** Runs `first`, and then the effect that `repeat` returns, if there is one. Either may itself run twice. */
export const runAndRepeat = <A, E, R1, R2>(
  first: Effect.Effect<A, E, R1>,
  repeat: () => Effect.Effect<A, E, R2> | undefined
): Effect.Effect<A, E, R1 | R2> =>
  CurrentRun.use((outer) => {
    const run = outer ?? { results: new Map(), isRepeated: false }
    return Effect.flatMap(Effect.provideService(first, CurrentRun, run), (result) => {
      const second = repeat()
      return second === undefined
        ? Effect.succeed(result)
        : Effect.provideService(second, CurrentRun, { ...run, isRepeated: true })
    })
  })

/** Runs `step`, unless an earlier run of the request has a result for `name`. */
export const runOnce = <A, E, R>(name: string, step: Effect.Effect<A, E, R>): Effect.Effect<A, E, R> =>
  CurrentRun.use((run) =>
    run?.isRepeated && run.results.has(name)
      ? Effect.succeed(run.results.get(name) as A)
      : Effect.tap(step, (result) => Effect.sync(() => run?.results.set(name, result)))
  )
