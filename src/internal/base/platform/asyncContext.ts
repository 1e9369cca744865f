/**
 * Starts work that outlives or is shared between requests in a clean async context, in which every `AsyncLocalStorage` is
 * empty. Frameworks keep a request's cookies, its user and its `fetch` cache in that context.
 *
 * Effect resumes a fiber in the context in which it last ran, whoever wakes it. Only the start of a fiber, a timer or a
 * connection therefore needs this module, and a caller always continues in its own context. `Effect.runForkWith` and
 * `Effect.forkScoped` are only for fibers that work for one caller and end with its operation.
 */
import type * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import * as Fiber from "effect/Fiber"
import type * as Scope from "effect/Scope"
import { sharedValue } from "./acrossCopies.ts"
import { isInterruptible } from "./effectInternals.ts"

type RunClean = <A>(task: () => A) => A

/**
 * Node has no public way to leave a context. A resource keeps the inherited stores under the first symbol, or under the
 * second with `--no-async-context-frame`.
 */
const STORE_SYMBOLS = new Set<string | undefined>(["context_frame", "kResourceStore"])

const makeRunClean = (): RunClean => {
  const hooks = globalThis.process?.getBuiltinModule?.("node:async_hooks")
  if (hooks === undefined) return (task) => task()
  const makeResource = () => new hooks.AsyncResource("effect-dgen", { requireManualDestroy: true })
  const probe = new hooks.AsyncLocalStorage<true>()
  const cleared = probe.run(true, makeResource)
  for (const symbol of Object.getOwnPropertySymbols(cleared)) {
    if (STORE_SYMBOLS.has(symbol.description)) Reflect.set(cleared, symbol, undefined)
  }
  // Where clearing has no effect, the context of the first import is the least likely to be that of a request.
  const root = cleared.runInAsyncScope(() => probe.getStore()) ? makeResource() : cleared
  probe.disable()
  // With that flag, Node writes a store to the current resource, so a task must not run directly in the shared one.
  return (task) => root.runInAsyncScope(makeResource).runInAsyncScope(task)
}

/** Calls a function in a clean context, which the timers, promises and sockets that it creates inherit. */
export const runClean: RunClean = sharedValue("cleanContext", makeRunClean)

/** `Effect.runForkWith` in a clean context. */
export const runForkClean =
  <R>(context: Context.Context<R>) =>
  <A, E>(effect: Effect.Effect<A, E, R>, options?: Effect.RunOptions): Fiber.Fiber<A, E> =>
    runClean(() => Effect.runForkWith(context)(effect, options))

/** Runs an effect in a clean context, on a fiber that starts at once and is interrupted with the current one. */
export const withCleanContext = <A, E, R>(effect: Effect.Effect<A, E, R>): Effect.Effect<A, E, R> =>
  Effect.withFiber((parent) =>
    Effect.callback<A, E>((resume) => {
      const context = parent.context as Context.Context<R>
      const fiber = runForkClean(context)(effect, { uninterruptible: !isInterruptible(parent) })
      fiber.addObserver(resume)
      return Fiber.interrupt(fiber)
    })
  )

/** `Effect.forkScoped` in a clean context. */
export const forkScopedClean = <A, E, R>(
  effect: Effect.Effect<A, E, R>
): Effect.Effect<Fiber.Fiber<A, E>, never, R | Scope.Scope> => withCleanContext(Effect.forkScoped(effect))
