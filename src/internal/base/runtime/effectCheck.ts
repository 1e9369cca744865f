/**
 * Checks the assumptions about Effect without which a handler could act twice, a refund could be lost, or a secret could be shown
 * (`docs/internals/private-access.md`). The checks observe behaviour, so they work in a minified bundle. Their fibers have
 * no services of the application, and end synchronously without a task or a timer.
 */
import * as Context from "effect/Context"
import * as Deferred from "effect/Deferred"
import * as Effect from "effect/Effect"
import * as Exit from "effect/Exit"
import { constVoid } from "effect/Function"
import * as Schema from "effect/Schema"
import * as Scope from "effect/Scope"
import * as Supervisor from "effect/Supervisor"
import * as Tracer from "effect/Tracer"
import * as Version from "effect/Version"
import { tryOr } from "../diagnostics/safeInspection.ts"
import * as Internals from "../platform/effectInternals.ts"
import { withAsyncGuard } from "./asyncGuard.ts"

/** The range of the peer dependency in `package.json`, which a bundle does not contain. */
const SUPPORTED_EFFECT = "~4.2.3"

const runGuarded = (effect: Effect.Effect<unknown>) =>
  Effect.runForkWith(Context.make(Tracer.Tracer, withAsyncGuard(Internals.defaultTracer, () => Exit.die("refused"))))(
    effect
  )

const refusesPromises = (): boolean => {
  let hasStarted = false
  const promise = Effect.promise(() => {
    hasStarted = true
    return Promise.resolve()
  })
  const fibers = [promise, Effect.withTracer(promise, Internals.defaultTracer)].map(runGuarded)
  return !hasStarted && fibers.every((fiber) => fiber.pollUnsafe()?._tag === "Failure")
}

const allowsWaits = (): boolean => {
  const deferred = Deferred.makeUnsafe<void>()
  const fiber = runGuarded(Deferred.await(deferred))
  const wasPending = fiber.pollUnsafe() === undefined && Internals.pollDeferred(deferred) === undefined
  Deferred.doneUnsafe(deferred, Exit.void)
  return wasPending && fiber.pollUnsafe()?._tag === "Success" && Internals.pollDeferred(deferred) === Exit.void
}

const reportsDetachedFibers = (): boolean => {
  const counts = { started: 0, ended: 0 }
  const supervisor = {
    onStart: () => counts.started++,
    onEnd: () => counts.ended++,
    onBlock: constVoid,
    onUnblock: constVoid
  }
  const fork = Effect.forkDetach(Effect.void, { startImmediately: true })
  Effect.runForkWith(Context.make(Supervisor.Supervisor, supervisor))(fork)
  return counts.started === 2 && counts.ended === 2
}

const showsInterruptions = (): boolean => {
  let isShown = false
  Effect.runFork(Effect.withFiber((fiber) => {
    const wasShownEarly = Internals.isBeingInterrupted(fiber)
    fiber.interruptUnsafe()
    isShown = !wasShownEarly && Internals.isBeingInterrupted(fiber)
    return Effect.void
  }))
  return isShown
}

const identifiesSecrets = (): boolean =>
  Internals.declarationId(Schema.Redacted(Schema.String).ast) === Internals.REDACTED_SCHEMA_ID

/** A scope stores a single finalizer in another field than several. */
const showsFinalizers = (): boolean =>
  [1, 2].every((count) => {
    const scope = Scope.makeUnsafe()
    const seen: Array<unknown> = [Internals.phaseOf(scope)]
    for (let added = 0; added < count; added++) Effect.runFork(Scope.addFinalizer(scope, Effect.void))
    seen.push(Internals.phaseOf(scope))
    let wrapped = 0
    Internals.wrapFinalizers(scope, () => {
      const number = ++wrapped
      return () => Effect.asVoid(Effect.sync(() => seen.push(number)))
    })
    Effect.runFork(Scope.close(scope, Exit.void))
    return [...seen, Internals.phaseOf(scope)].join() ===
      (count === 1 ? "Empty,Open,1,Closed" : "Empty,Open,2,1,Closed")
  })

const showsContinuations = (): boolean => {
  const seen: Array<string> = []
  const observe = Effect.withFiber((fiber) => {
    for (const next of Internals.continuationsOf(fiber)) {
      Internals.wrapContinuation(next, (effect) => Effect.andThen(Effect.sync(() => seen.push("listener")), effect))
      Internals.onSkip(next, () => seen.push("skipped"))
    }
    return Effect.void
  })
  const fail = Effect.tap(observe, () => Effect.andThen(Effect.sync(() => seen.push("tap")), Effect.interrupt))
  Effect.runFork(Effect.tap(fail, () => Effect.void))
  return seen.join() === "listener,tap,skipped"
}

/** Each check, by what the library cannot do if it fails. */
const CHECKS = {
  "refuse a promise in a handler": refusesPromises,
  "tell a handler's own waits from others": allowsWaits,
  "count the fibers of a handler": reportsDetachedFibers,
  "see that a fiber is interrupted": showsInterruptions,
  "recognize Redacted fields": identifiesSecrets,
  "see that a compensation has failed": showsFinalizers,
  "see that withCompensation was cut off": showsContinuations
}

let failures: ReadonlyArray<string> | undefined

/** Returns why the library cannot run safely on the installed Effect, or `undefined` if it can. The checks run once. */
export const findEffectProblem = (): string | undefined => {
  failures ??= Object.entries(CHECKS).flatMap(([ability, check]) => tryOr(check, false) ? [] : [ability])
  return failures.length === 0 ? undefined : describeEffectProblem(failures)
}

/** `abilities` are what the library cannot do. The workflow engine has a check of its own, for a module that others do not load. */
export const describeEffectProblem = (abilities: ReadonlyArray<string>): string =>
  `this library cannot ${abilities.join(", or ")} with the installed effect ${Version.getCurrentVersion()}. ` +
  `It supports effect ${SUPPORTED_EFFECT}. Install the first version of that range, or upgrade this library. ` +
  "In a bundle, do not mangle property names"
