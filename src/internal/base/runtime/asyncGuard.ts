/**
 * Refuses asynchronous effects before they start. A server's handler and a transaction's body run again after a
 * conflict, so a request that they had started with `Effect.promise` would be sent twice. A fiber passes each primitive
 * to the `context` hook of its tracer, so the guard is a tracer that wraps the application's.
 *
 * 1. `Effect.callback`, on which promises, requests and live timers are built, is refused before its callback runs. A
 *    wait for a fiber, a `Deferred`, a `Queue` or the like says what it is blocked on, starts nothing, and is allowed.
 * 2. The application's own hook sees every primitive that is evaluated.
 * 3. If guarded code provides another tracer, that one is guarded before the fiber's next operation.
 */
import * as Cause from "effect/Cause"
import * as Context from "effect/Context"
import type * as Effect from "effect/Effect"
import * as Exit from "effect/Exit"
import type * as Fiber from "effect/Fiber"
import { constTrue } from "effect/Function"
import * as Tracer from "effect/Tracer"
import { evaluatePrimitive, isExternalWait } from "../platform/effectInternals.ts"

const UNGUARDED = Symbol.for("effect-dgen/unguarded tracer")
const REFUSE = Symbol.for("effect-dgen/refuse")

interface GuardTracer extends Tracer.Tracer {
  readonly [UNGUARDED]?: Tracer.Tracer
}

/** Returns what runs in place of an asynchronous effect. */
type Refuse = (wait: Effect.Effect<unknown>) => Effect.Effect<unknown>

type Hook = NonNullable<Tracer.Tracer["context"]> & { [REFUSE]?: Refuse }

/**
 * Returns a tracer under which the result of `refuse` runs in place of an asynchronous effect. If only a part of a fiber
 * is guarded, `isInside` must tell whether the fiber is in that part, or the guard would follow it to its end.
 */
export const withAsyncGuard = (
  tracer: Tracer.Tracer,
  refuse: Refuse,
  isInside: (fiber: Fiber.Fiber<unknown, unknown>) => boolean = constTrue
): GuardTracer => {
  const evaluate = tracer.context ?? evaluatePrimitive
  const context: Hook = (primitive, fiber) => {
    const allowed = isExternalWait(primitive) ? refuse(primitive as never) as unknown as typeof primitive : primitive
    const next = evaluate(allowed, fiber)
    const hook: Hook | undefined = fiber.cache.tracerContext
    if (hook !== context && hook?.[REFUSE] !== refuse && isInside(fiber)) {
      const guarded = withAsyncGuard(fiber.getRef(Tracer.Tracer), refuse, isInside)
      fiber.setContext(Context.add(fiber.context, Tracer.Tracer, guarded))
    }
    return next
  }
  context[REFUSE] = refuse
  return { span: (options) => tracer.span(options), context, [UNGUARDED]: tracer }
}

/** Returns the tracer that `withAsyncGuard` has wrapped. Returns any other tracer unchanged. */
export const withoutAsyncGuard = (tracer: GuardTracer): Tracer.Tracer => tracer[UNGUARDED] ?? tracer

/**
 * Ends refused code with a defect. The cause also has an interruption, because a `Cache` or `Effect.cached` would keep
 * a plain defect, and return it to later callers outside the guard.
 */
export const dieRefused = (defect: unknown): Effect.Effect<never> =>
  Exit.failCause(Cause.combine(Cause.die(defect), Cause.interrupt()))
