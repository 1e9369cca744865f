/**
 * What a promise client needs from the engine, beyond Effect's `WorkflowEngine`. `DgenWorkflow.layer` provides it, so that
 * a promise client does not load the engine into every application. This module imports no unstable module of Effect,
 * because the stable promise clients use it.
 */
import type * as Effect from "effect/Effect"
import type * as Exit from "effect/Exit"
import type * as Schema from "effect/Schema"
import type { BackendError } from "../../../BackendError.ts"
import type { InvalidOption } from "../../base/diagnostics/invalidOption.ts"
import { optionalReference } from "../../base/runtime/optionalReference.ts"
import type { CompleteResult } from "../../executions/completeResult.ts"
import type { Tenant } from "../../store/tenant/service.ts"
import type { AnyMailbox, SendRefused, SendResult } from "../definition/mailboxTypes.ts"
import type { StartOptions, StartResult } from "../definition/publicTypes.ts"

type Committed<A> = Effect.Effect<A, BackendError, Tenant>

/** Each operation is one transaction. It dies if its caller has another tenant than the engine. */
export interface PromiseOperations {
  readonly start: (workflow: any, payload: any, options: StartOptions) => Committed<StartResult>
  readonly complete: (deferred: any, token: string, exit: Exit.Exit<unknown, unknown>) => Committed<CompleteResult>
  readonly send: (
    mailbox: AnyMailbox,
    options: { readonly workflow: unknown; readonly key: unknown; readonly value: unknown }
  ) => Effect.Effect<SendResult, SendRefused | InvalidOption | Schema.SchemaError | BackendError, Tenant>
  /** Whether the execution is stored. A signal that waits for its start does not count. */
  readonly exists: (workflow: string, id: string) => Committed<boolean>
}

export const CurrentPromiseOperations = optionalReference<PromiseOperations>("workflows/PromiseOperations")
