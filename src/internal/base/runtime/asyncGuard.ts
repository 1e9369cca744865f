/**
 * Refuses asynchronous effects before they start. A server's handler runs again after a conflict, so a request that it
 * had started with `Effect.promise` would be sent twice. A fiber passes each primitive to the `context` hook of its
 * tracer, so the guard is a tracer that wraps the application's.
 *
 * 1. `Effect.callback`, on which promises, requests and live timers are built, is refused before its callback runs. A
 *    wait for a fiber, a `Deferred`, a `Queue` or the like says what it is blocked on, starts nothing, and is allowed.
 * 2. The application's own hook sees every primitive that is evaluated.
 * 3. If guarded code provides another tracer, that one is guarded before the fiber's next operation.
 */
import * as Context from "effect/Context"
import * as Exit from "effect/Exit"
import * as Tracer from "effect/Tracer"
import { evaluatePrimitive, isExternalWait } from "../platform/effectInternals.ts"

const UNGUARDED = Symbol.for("effect-dgen/unguarded tracer")
const REFUSE = Symbol.for("effect-dgen/refuse")

interface GuardTracer extends Tracer.Tracer {
  readonly [UNGUARDED]?: Tracer.Tracer
}

type Hook = NonNullable<Tracer.Tracer["context"]> & { [REFUSE]?: () => unknown }

/** Returns a tracer under which an asynchronous effect dies with the result of `refuse`, instead of starting. */
export const withAsyncGuard = (tracer: Tracer.Tracer, refuse: () => unknown): GuardTracer => {
  const evaluate = tracer.context ?? evaluatePrimitive
  const context: Hook = (primitive, fiber) => {
    const allowed = isExternalWait(primitive) ? Exit.die(refuse()) as unknown as typeof primitive : primitive
    const next = evaluate(allowed, fiber)
    const hook: Hook | undefined = fiber.cache.tracerContext
    if (hook !== context && hook?.[REFUSE] !== refuse) {
      fiber.setContext(Context.add(fiber.context, Tracer.Tracer, withAsyncGuard(fiber.getRef(Tracer.Tracer), refuse)))
    }
    return next
  }
  context[REFUSE] = refuse
  return { span: (options) => tracer.span(options), context, [UNGUARDED]: tracer }
}

/** Returns the tracer that `withAsyncGuard` has wrapped. Returns any other tracer unchanged. */
export const withoutAsyncGuard = (tracer: GuardTracer): Tracer.Tracer => tracer[UNGUARDED] ?? tracer
