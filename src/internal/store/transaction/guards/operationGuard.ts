/**
 * Refuses the library's operations in code that runs more than once. Pure callbacks (handlers, `init` and the function
 * passed to `update`) and the body of `Tenant.transact` run in every attempt of their transaction, and a workflow's
 * function runs in every replay. The operation is refused before it starts, on every store, whether or not that code
 * awaits it.
 */
import * as Effect from "effect/Effect"
import type { CallSite } from "../../../base/diagnostics/callSite.ts"
import { optionalReference } from "../../../base/runtime/optionalReference.ts"

/**
 * Returns what runs in place of an operation. A guard that allows `effect` must run it in a context without the guard.
 * `site` is where the application has called the operation, if that is known.
 */
export type OperationGuard = <A, E, R>(
  operation: string,
  effect: Effect.Effect<A, E, R>,
  site?: CallSite
) => Effect.Effect<A, E, R>

/** Set while code runs that can be repeated. Hot paths read it themselves, in place of `guardOperation`. */
export const OperationGuard = optionalReference<OperationGuard>("transaction/OperationGuard")

/** Passes an operation to the guard of the current fiber, or runs it if there is none. */
export const guardOperation: OperationGuard = (operation, effect) =>
  Effect.withFiber((fiber) => fiber.getRef(OperationGuard)?.(operation, effect) ?? effect)
