/**
 * Refuses side effects in the body of `Tenant.transact`. That body runs again after a conflict, so a promise or a
 * client's call in it would take effect once in each attempt. Unlike a handler, the body may sleep, and may wait for
 * other fibers.
 *
 * Owner: the transaction. Each run of the body has its own `BodyGuard`.
 *
 * 1. A side effect is refused before it starts. The first refusal is the result of the body, whichever fiber it hits and
 *    whoever catches it, so nothing is committed. That includes the refusal of a handler that the body calls.
 * 2. A fiber that the body has just forked starts before the body ends. Otherwise its promise would be refused only on
 *    stores whose reads give it the time to start.
 * 3. Nothing is refused after the body has ended. A fiber that outlives the body waits with its side effect until the
 *    transaction has ended. It continues if its run has committed, and is otherwise interrupted, so it acts at most once.
 */
import * as Cause from "effect/Cause"
import * as Clock from "effect/Clock"
import * as Context from "effect/Context"
import * as Deferred from "effect/Deferred"
import * as Effect from "effect/Effect"
import * as Exit from "effect/Exit"
import type * as Fiber from "effect/Fiber"
import { memoize } from "effect/Function"
import * as Schema from "effect/Schema"
import * as Tracer from "effect/Tracer"
import { type CallSite, withStackFrame } from "../../../base/diagnostics/callSite.ts"
import { formatHeader, framesOf } from "../../../base/diagnostics/formatError.ts"
import { dieRefused, withAsyncGuard, withoutAsyncGuard } from "../../../base/runtime/asyncGuard.ts"
import { resumeInSlice } from "../../../base/scheduling/resumption.ts"
import { shareScheduler } from "../../../base/scheduling/scheduler.ts"
import { logError } from "../../../base/telemetry/logging.ts"
import type { Attempt } from "../attempt/attempt.ts"
import { CurrentAttempt, type Transaction } from "../attempt/service.ts"
import { OperationGuard } from "./operationGuard.ts"

/**
 * The defect of an effect that you pass to `Tenant.transact`, if it uses a promise, a callback, or an `operation` that
 * takes effect outside the transaction, such as a client's `call`. That side effect has not started, and the
 * transaction has written nothing, even if the effect has caught the defect.
 *
 * Its stack shows where `Tenant.transact` was called. `Cause.pretty` and the loggers add the `Effect.fn` functions and the
 * spans in which the side effect was tried.
 *
 * @since 0.1.0
 * @category errors
 */
export class SideEffectRefused extends Schema.TaggedError<SideEffectRefused>("effect-dgen/Tenant/SideEffectRefused")(
  "SideEffectRefused",
  { operation: Schema.optionalKey(Schema.String) }
) {
  override get message(): string {
    const consequence = "was refused, because the transaction runs again after a conflict and would repeat it. " +
      "Nothing was written. Run it before or after the transaction"
    if (this.operation === "Tenant.transact") {
      return "Tenant.transact: another Tenant.transact inside this one was refused, because it would commit by itself " +
        "in each attempt. Nothing was written. Remove the inner Tenant.transact, so that its effect is part of the outer " +
        "transaction. If it must commit separately, run it before or after the outer one"
    }
    return this.operation === undefined
      ? `Tenant.transact: a promise or a callback ${consequence}, or add a job for it. Read a Cache or a cached effect ` +
        "before the transaction too, because it runs its promise whenever its value has expired. A workflow's executionId and " +
        "DurableDeferred.tokenFromPayload are promises too, and Effect.request is a callback, so run them before the transaction"
      : `Tenant.transact: ${this.operation} ${consequence}, or use a transaction effect, such as castTx, callTx or stateTx`
  }
}

/** The refusal is made inside Effect's run loop, so its own stack would have no frame of the application. */
const makeRefusal = (operation: string | undefined, site: CallSite): SideEffectRefused => {
  const refusal = new SideEffectRefused(operation === undefined ? {} : { operation })
  refusal.stack = formatHeader(refusal.name, refusal.message) + framesOf(site)
  return refusal
}

const ORIGINAL_CLOCK = Symbol.for("effect-dgen/unguarded clock")

interface BodyClock extends Clock.Clock {
  readonly [ORIGINAL_CLOCK]?: Clock.Clock
}

const REFUSE = Symbol.for("effect-dgen/refuse body")

type GuardOfBody = OperationGuard & { [REFUSE]?: (defect: Error) => void }

/** Makes `defect` the result of the body that has `context`, because a handler that the body has called was refused. */
export const refuseBody = (context: Context.Context<never>, defect: Error): void =>
  (Context.get(context, OperationGuard) as GuardOfBody | undefined)?.[REFUSE]?.(defect)

/** Returns the application's clock. A body has a wrapper of it, which is no key for what is kept for each clock. */
export const unguardedClock = (clock: BodyClock): Clock.Clock => clock[ORIGINAL_CLOCK] ?? clock

/** Returns the context without the guard of a body. */
export const leaveBody = <R>(context: Context.Context<R>): Context.Context<R> =>
  context.pipe(
    Context.add(Tracer.Tracer, withoutAsyncGuard(Context.get(context, Tracer.Tracer))),
    Context.add(Clock.Clock, unguardedClock(Context.get(context, Clock.Clock))),
    Context.add(OperationGuard, undefined)
  )

/** A sleep is a callback that the guard cannot tell from a request, so the body's clock sleeps outside the guard. */
const bodyClockOf = memoize((clock: Clock.Clock): BodyClock => {
  const bodyClock: BodyClock = {
    currentTimeMillisUnsafe: () => clock.currentTimeMillisUnsafe(),
    currentTimeNanosUnsafe: () => clock.currentTimeNanosUnsafe(),
    monotonicTimeNanosUnsafe: () => clock.monotonicTimeNanosUnsafe(),
    currentTimeMillis: Effect.suspend(() => clock.currentTimeMillis),
    currentTimeNanos: Effect.suspend(() => clock.currentTimeNanos),
    monotonicTimeNanos: Effect.suspend(() => clock.monotonicTimeNanos),
    sleep: (duration) => Effect.updateContext(resumeInSlice(clock.sleep(duration)), leaveBody<never>),
    [ORIGINAL_CLOCK]: clock
  }
  shareScheduler(clock, bodyClock)
  return bodyClock
})

/** What the runs of a body know about their transaction. */
interface Outcome {
  committedRun: BodyGuard | undefined
  readonly ended: Deferred.Deferred<void>
}

class BodyGuard {
  readonly #root: Fiber.Fiber<unknown, unknown>
  readonly #outcome: Outcome
  readonly #site: CallSite
  #refusal: Cause.Cause<never> | undefined
  #hasEnded = false

  constructor(root: Fiber.Fiber<unknown, unknown>, outcome: Outcome, site: CallSite) {
    this.#root = root
    this.#outcome = outcome
    this.#site = site
  }

  run<A, E>(body: Effect.Effect<A, E, Transaction>, tx: Attempt): Effect.Effect<A, E> {
    tx.onCommit.push(() => {
      this.#outcome.committedRun = this
    })
    const guard: GuardOfBody = (operation, effect, site) => this.#intercept(operation, effect, site)
    // V8 would allocate a function literal that is assigned to a property among the old objects, with all that it refers to.
    const refuse = (defect: Error) => this.#refusal ??= Cause.die(defect)
    guard[REFUSE] = refuse
    const tracer = withAsyncGuard(
      this.#root.getRef(Tracer.Tracer),
      (wait) => this.#intercept(undefined, wait),
      (fiber) => fiber.getRef(OperationGuard) === guard
    )
    const context = this.#root.context.pipe(
      Context.add(Tracer.Tracer, tracer),
      Context.add(Clock.Clock, bodyClockOf(this.#root.getRef(Clock.Clock))),
      Context.add(OperationGuard, guard)
    ) as Context.Context<Transaction>
    return Effect.matchCauseEffect(Effect.setContext(body, context), {
      onFailure: (cause) => this.#end(Exit.failCause(cause)),
      onSuccess: (value) =>
        // Being parked counts as a task, but starts no fiber.
        tx.scheduler!.pending === 0 || tx.scheduler!.isParked
          ? this.#end(Exit.succeed(value))
          : Effect.flatMap(Effect.yieldNow, () => this.#end(Exit.succeed(value)))
    })
  }

  #end<A, E>(exit: Exit.Exit<A, E>): Effect.Effect<A, E> {
    this.#hasEnded = true
    return this.#refusal === undefined ? exit : Exit.failCause(this.#refusal)
  }

  #intercept<A, E, R>(
    operation: string | undefined,
    effect: Effect.Effect<A, E, R>,
    site = this.#site
  ): Effect.Effect<A, E, R> {
    return Effect.withFiber((fiber) => {
      if (this.#hasEnded) return this.#runIfCommitted(effect)
      const isFirst = this.#refusal === undefined
      // The body dies with the refusal only at its end, when Effect no longer knows the functions that were running.
      this.#refusal ??= withStackFrame(Cause.die(makeRefusal(operation, site)), fiber)
      const die = dieRefused(Cause.squash(this.#refusal))
      // The body may be waiting for something that this fiber would have completed, and then never reports the refusal.
      return isFirst && fiber !== this.#root
        ? Effect.andThen(logError("a fiber that a transaction has forked was refused", this.#refusal), die)
        : die
    })
  }

  #runIfCommitted<A, E, R>(effect: Effect.Effect<A, E, R>): Effect.Effect<A, E, R> {
    return Effect.flatMap(
      Deferred.await(this.#outcome.ended),
      () =>
        this.#outcome.committedRun === this
          ? Effect.updateContext(effect, leaveBody<R>)
          : Effect.interrupt
    )
  }
}

/** Passes `body`, with its guard, to `transact`, which must run it as one transaction. A refusal points to `site`. */
export const transactGuarded = <A, E, E2>(
  body: Effect.Effect<A, E, Transaction>,
  site: CallSite,
  transact: (body: Effect.Effect<A, E, Transaction>) => Effect.Effect<A, E2>
): Effect.Effect<A, E2> => {
  const outcome: Outcome = { committedRun: undefined, ended: Deferred.makeUnsafe() }
  const guarded = Effect.withFiber((fiber) =>
    new BodyGuard(fiber, outcome, site).run(body, Context.getUnsafe(fiber.context, CurrentAttempt))
  )
  return Effect.onExitPrimitive(transact(guarded), () => {
    Deferred.doneUnsafe(outcome.ended, Exit.void)
  })
}
