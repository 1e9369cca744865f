/**
 * Tells who has called a function of the platform: a workflow's own code, or a library that this code uses. Sentry calls
 * `crypto.randomUUID()` for each error that it captures, and that must not count as the application's mistake.
 *
 * A bundle has neither the names of files nor those of functions. But Effect always calls a generator or a callback from
 * the same few places, its _call sites_, and they can be learned by giving it a probe to call (decision 83).
 */
import * as Effect from "effect/Effect"
import { constVoid } from "effect/Function"
import nodeUtil from "node:util"
import { tryOr } from "../diagnostics/safeInspection.ts"
import { sharedValue } from "../platform/acrossCopies.ts"
import { suspendUserEffect } from "../telemetry/defects.ts"

export type CallSite = Pick<nodeUtil.CallSiteObject, "scriptName" | "lineNumber" | "columnNumber">

export interface Interceptor {
  /** Returns how many callers `around` needs for a call on `self`. Reading the stack takes microseconds. */
  readonly depth: (self: unknown) => number
  /** Returns the result of `call`. The first of the `callers` is the place of the call itself. */
  readonly around: (call: () => unknown, callers: ReadonlyArray<CallSite>) => unknown
}

/** Returns a function that looks like `target`. It reads the stack in a trap, whose frame no minifier can remove. */
export const intercept = <F extends Function>(target: F, { around, depth }: Interceptor): F =>
  new Proxy(target, {
    apply: (_, self, args) => {
      const count = depth(self)
      const sites = count === 0 ? [] : nodeUtil.getCallSites?.(count + 1, { sourceMap: false }) ?? []
      return around(() => Reflect.apply(target, self, args), sites.slice(1))
    }
  })

/** Returns a function that passes its two innermost callers to `receive`, and returns `result`. */
export const makeProbe = <A>(result: A, receive: (callers: ReadonlyArray<CallSite>) => void): () => A =>
  intercept(() => result, {
    depth: () => 2,
    around: (call, callers) => {
      receive(callers)
      return call()
    }
  })

export const formatSite = (site: CallSite | undefined): string =>
  `${site?.scriptName}:${site?.lineNumber}:${site?.columnNumber}`

/** Returns whether a place is in an installed package. In a bundle, none is. */
export const isInPackage = ({ scriptName }: CallSite): boolean => /[\\/]node_modules[\\/]/.test(scriptName)

type Callback = () => Effect.Effect<unknown>

const error = { _tag: "Probe" as const }
const success: Effect.Effect<unknown> = Effect.sync(constVoid)
const failure = Effect.failSync(() => error)

/** The ways in which a function gives Effect a callback. A callback that is missing here counts as a library's. */
const USES: ReadonlyArray<(callback: Callback) => Effect.Effect<unknown, object>> = [
  // The engine calls the workflow's function itself with this.
  suspendUserEffect,
  Effect.sync,
  Effect.suspend,
  (callback) => Effect.try(callback),
  (callback) => Effect.try({ try: callback, catch: () => error }),
  (callback) => Effect.fn(callback)(),
  (callback) => Effect.map(success, callback),
  (callback) => Effect.flatMap(success, callback),
  (callback) => Effect.andThen(success, callback),
  (callback) => Effect.tap(success, callback),
  (callback) => Effect.zipWith(success, success, callback),
  (callback) => Effect.acquireUseRelease(success, callback, () => success),
  (callback) => Effect.let(Effect.Do, "value", callback),
  (callback) => Effect.bind(Effect.Do, "value", callback),
  (callback) => Effect.forEach([0], callback),
  (callback) => Effect.forEach([0], callback, { discard: true }),
  (callback) => Effect.forEach([0, 1], callback, { concurrency: 2 }),
  (callback) => Effect.catch(failure, callback),
  (callback) => Effect.catchCause(failure, callback),
  (callback) => Effect.catchDefect(Effect.orDie(failure), callback),
  (callback) => Effect.catchIf(failure, () => true, callback),
  (callback) => Effect.catchTag(failure, "Probe", callback),
  (callback) => Effect.catchTags(failure, { Probe: callback }),
  (callback) => Effect.orElseSucceed(failure, callback),
  (callback) => Effect.mapError(failure, callback as () => object),
  (callback) => Effect.tapError(failure, callback),
  (callback) => Effect.tapCause(failure, callback),
  ...[success, failure].flatMap((effect: Effect.Effect<unknown, object>) => [
    (callback: Callback) => Effect.match(effect, { onFailure: callback, onSuccess: callback }),
    (callback: Callback) => Effect.matchEffect(effect, { onFailure: callback, onSuccess: callback })
  ])
]

/** Runs generators that call `call`, in each way in which Effect continues one. */
const runGenerators = (call: () => unknown): void => {
  const body = function*() {
    call()
    yield* success
  }
  Effect.runSync(Effect.andThen(Effect.gen(body), Effect.fnUntracedEager(body)()))
}

/** Returns the call sites, or none if they would not tell a callback from a function that the callback calls. */
const findCallSites = (): ReadonlyArray<CallSite> => {
  const found: Array<CallSite | undefined> = []
  for (const use of USES) Effect.runSyncExit(use(makeProbe(success, ([site]) => found.push(site))))
  runGenerators(makeProbe(undefined, ([, site]) => found.push(site)))
  const known = new Set(found.map(formatSite))
  const verdicts: Array<boolean> = []
  const draw = makeProbe(0, ([, site]) => verdicts.push(known.has(formatSite(site))))
  const library = [() => [draw()]]
  // The second is a tail call. An engine that reuses the frame for it would show the library as the callback.
  for (const callback of [() => [draw()], () => library[0]!()]) Effect.runSync(Effect.sync(callback))
  return verdicts.join() === "true,false" && found.every((site) => site !== undefined) ? found : []
}

/** The wrappers belong to the first copy of the library, but each bundle has an Effect with call sites of its own. */
const sitesOfAllCopies = sharedValue("callSites", () => new Set<string>())

let ownSites: ReadonlyArray<CallSite> | undefined

/** Returns the call sites of the loaded Effect, which `isCallSite` knows from then on. None means that it cannot tell. */
export const learnCallSites = (): ReadonlyArray<CallSite> => {
  if (ownSites === undefined) {
    ownSites = tryOr(findCallSites, [])
    for (const site of ownSites) sitesOfAllCopies.add(formatSite(site))
  }
  return ownSites
}

/** Returns whether Effect calls a generator or a callback at this place. */
export const isCallSite = (site: CallSite | undefined): boolean => sitesOfAllCopies.has(formatSite(site))
