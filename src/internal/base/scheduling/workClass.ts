/**
 * The _work classes_, which say what a piece of work is for. The class decides how much of a busy process the work gets
 * (`scheduler.ts`), so that a backlog of jobs, for example, does not make calls time out.
 */
import * as Context from "effect/Context"
import type * as Fiber from "effect/Fiber"
import { optionalReference } from "../runtime/optionalReference.ts"

/**
 * The classes that wait for their share:
 *
 * - `call`: the batches of servers that have a waiting caller.
 * - `delivery`: enqueues, and the reading of notifications and replies. These few transactions each serve many callers, so
 *   they must not wait behind a spike of others.
 * - `request`: the transactions that the application starts anew (`isNewRequest`). No fiber has this class, because the library's
 *   own transactions must neither lose their place nor be rejected.
 * - `interactive`: whatever else someone waits for.
 * - `background`: casts, timers, jobs, activities, projections and repairs.
 * - `retry`: work that has failed before. A conflict is no failure.
 * - `cleanup`: the deletion of expired or removed data, for which nobody waits.
 */
export type SharedClass = "call" | "delivery" | "request" | "interactive" | "background" | "retry" | "cleanup"

/** `liveness` is for heartbeats, lease renewals and health checks. They are few and short, and wait for no other work. */
export type WorkClass = SharedClass | "liveness"

/** The classes that have work share a resource in these proportions. Strict priorities would starve the last. */
export const SHARES: Readonly<Record<SharedClass, number>> = {
  delivery: 8,
  request: 8,
  interactive: 8,
  call: 8,
  background: 3,
  retry: 1,
  cleanup: 2
}

/** The jobs or records that a transaction of the class `cleanup` deletes. Other work can have to wait for one such batch. */
export const MAX_CLEANUP_ITEMS = 200

export const SHARED_CLASSES = Object.keys(SHARES) as ReadonlyArray<SharedClass>

/** Returns a record with a value for each class. */
export const byClass = <A>(make: (workClass: SharedClass) => A): Record<SharedClass, A> => ({
  delivery: make("delivery"),
  request: make("request"),
  interactive: make("interactive"),
  call: make("call"),
  background: make("background"),
  retry: make("retry"),
  cleanup: make("cleanup")
})

/** Returns whether someone waits for the work of a class. */
export const isForeground = (workClass: WorkClass): boolean =>
  workClass !== "background" && workClass !== "retry" && workClass !== "cleanup"

/** The class of the current fiber's work. No fiber has `liveness`, which it would pass on to the fibers that it starts. */
export const CurrentWorkClass = Context.Reference<SharedClass>("effect-dgen/WorkClass", {
  defaultValue: () => "interactive"
})

/** Work that has begun, such as a job, an activity, an action, a locked handler or a projection. */
export interface RunningWork {
  /** Closed while the work's tenant is paused or the clock is wrong (`store/tenant/workGate.ts`). */
  readonly gate: { readonly isOpen: boolean }
  /** Whether nothing runs the work again after a shutdown has interrupted it, as is the case for an action. */
  readonly isAtMostOnce?: boolean
}

/** The running work that the current fiber is a part of. Its requests pass in an overload and in a pause. */
export const CurrentWork = optionalReference<RunningWork>("RunningWork")

/**
 * Returns whether what a fiber asks of the store is a new request of the application. Only those can be overtaken or
 * rejected in an overload. The library's background loops are not `interactive`.
 */
export const isNewRequest = (fiber: Fiber.Fiber<unknown, unknown>): boolean =>
  fiber.getRef(CurrentWorkClass) === "interactive" && fiber.getRef(CurrentWork) === undefined

/** The worker whose handler or activity the current fiber runs. It has its own share of permits, as a tenant does (`permitPool.ts`). */
export const CurrentWorkSource = optionalReference<object>("WorkSource")
