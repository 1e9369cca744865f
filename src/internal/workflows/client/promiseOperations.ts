/**
 * What a promise client needs from the engine, beyond Effect's `WorkflowEngine`. `DgenWorkflow.layer` provides it, so that
 * a promise client does not load the engine into every application. This module imports no unstable module of Effect,
 * because the stable promise clients use it.
 */
import type * as Effect from "effect/Effect"
import type * as Exit from "effect/Exit"
import type { BackendError } from "../../../BackendError.ts"
import { optionalReference } from "../../base/runtime/optionalReference.ts"
import type { Tenant } from "../../store/tenant/service.ts"
import type { StartOptions, StartResult } from "../definition/publicTypes.ts"

/**
 * What `completeTx` has done with a signal:
 *
 * - `"stored"`: the execution has not ended, and gets the signal if it awaits the deferred. The signal can still lose a
 *   race, for example against a timeout.
 * - `"storedBeforeStart"`: the execution does not exist. It gets the signal if it starts within the engine's `retention`.
 * - `"alreadyCompleted"`: an earlier exit stays, whether or not the execution has ended.
 * - `"afterEnd"`: the execution has ended. A failed one gets the signal only if an operator retries it.
 *
 * @stability unstable
 * @since 0.1.0
 * @category models
 */
export type CompleteResult = "stored" | "storedBeforeStart" | "alreadyCompleted" | "afterEnd"

type Committed<A> = Effect.Effect<A, BackendError, Tenant>

/** Each operation is one transaction. It dies if its caller has another tenant than the engine. */
export interface PromiseOperations {
  readonly start: (workflow: any, payload: any, options: StartOptions) => Committed<StartResult>
  readonly complete: (deferred: any, token: string, exit: Exit.Exit<unknown, unknown>) => Committed<CompleteResult>
  /** Whether the execution is stored. A signal that waits for its start does not count. */
  readonly exists: (workflow: string, id: string) => Committed<boolean>
}

export const CurrentPromiseOperations = optionalReference<PromiseOperations>("workflows/PromiseOperations")
