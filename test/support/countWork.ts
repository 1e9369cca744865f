/** Measures work by counting it, which gives the same result on any machine. Timings belong in `bench/`. */
import { Effect } from "effect"
import { Session } from "node:inspector/promises"

/** Built-in searches are loops that V8's call counts do not show. */
const countSearches = (add: (elements: number) => void) =>
  Effect.forEach(["includes", "indexOf", "lastIndexOf"] as const, (name) => {
    const search = Array.prototype[name] as (...args: Array<unknown>) => unknown
    // oxlint-disable-next-line no-extend-native
    const replace = (value: unknown) => Effect.sync(() => Object.defineProperty(Array.prototype, name, { value }))
    return Effect.acquireRelease(
      replace(function(this: Array<unknown>, ...args: Array<unknown>) {
        add(this.length)
        return search.apply(this, args)
      }),
      () => replace(search)
    )
  })

/** Returns the number of function calls in the library while `effect` runs, plus the lengths of all searched arrays. */
export const countWork = <E, R>(effect: Effect.Effect<unknown, E, R>) =>
  Effect.scoped(Effect.gen(function*() {
    const session = new Session()
    yield* Effect.acquireRelease(Effect.sync(() => session.connect()), () => Effect.sync(() => session.disconnect()))
    yield* Effect.promise(() => session.post("Profiler.enable"))
    yield* Effect.promise(() => session.post("Profiler.startPreciseCoverage", { callCount: true }))
    let work = 0
    yield* Effect.scoped(Effect.andThen(countSearches((elements) => work += elements), effect))
    const { result } = yield* Effect.promise(() => session.post("Profiler.takePreciseCoverage"))
    for (const { functions, url } of result) {
      if (url.includes("/src/internal/")) { for (const { ranges } of functions) work += ranges[0]!.count }
    }
    return work
  }))
