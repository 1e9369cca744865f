/**
 * Sends calls and casts to a server, which may run in any process. `api/client.ts` builds the public client on this.
 *
 * A cast is always enqueued. A call takes the route that `chooseRoute` picks. If a handle, a host or a guest in this
 * process takes the call, it continues in `localSend.ts`. Otherwise `queuedCall.ts` enqueues it and waits for the reply.
 */
import * as Effect from "effect/Effect"
import * as Result from "effect/Result"
import type { BackendError } from "../../../../BackendError.ts"
import { newIdentity } from "../../../base/encoding/identity.ts"
import { traceMessageId } from "../../../base/telemetry/tracing.ts"
import type { TenantRuntime } from "../../../store/tenant/service.ts"
import { guardOperation } from "../../../store/transaction/operationGuard.ts"
import { runTransaction } from "../../../store/transaction/retries/retryLoop.ts"
import { AS_REQUEST } from "../../../store/transaction/retries/transactionState.ts"
import type { InvalidTuid } from "../../definition/errors/errors.ts"
import type { CastInput, Definition } from "../../definition/model.ts"
import type { CastError } from "../../definition/types/api.ts"
import { ServerKeys } from "../../storage/layout.ts"
import type { ClientTarget } from "../../storage/target.ts"
import { encodeTuid } from "../../storage/tuid.ts"
import type { CancelSignal } from "./cancellation.ts"
import { encodeCasts, enqueueCasts, getSendMetadata } from "./enqueue.ts"
import { type OutgoingCall, runCall } from "./pendingCall.ts"
import { deliverQueued } from "./queuedCall.ts"
import { type CallDispatcher, type CallOperation, chooseRoute, getDispatchers } from "./route.ts"
import { inSendSpan } from "./sendSpan.ts"

/** The dispatcher of a handle, whose calls fail when `onStop` fires. */
export interface HandleDispatcher extends CallDispatcher {
  readonly onStop: CancelSignal<unknown>
}

/** Sends a validated call on its route, and returns its decoded reply. */
export const sendCall = (
  target: ClientTarget,
  operation: CallOperation,
  call: OutgoingCall,
  handle?: HandleDispatcher
) => {
  const { route, dispatcher } = chooseRoute(
    target,
    operation,
    call.checked.message.tag,
    findDispatchers(target, handle)
  )
  // `send` leads to `sendOnRoute` in `localSend.ts`, or for a guest's call to `sendAsGuest` in `hosting/guestCalls.ts`.
  if (dispatcher !== undefined) return dispatcher.send(target.keys.ref, route, call)
  return runCall(target, call, (pending) => deliverQueued(target, pending))
}

const findDispatchers = (
  { definition, tenant }: ClientTarget,
  handle?: HandleDispatcher
): ReadonlyArray<CallDispatcher> => {
  if (handle !== undefined) return [handle]
  return definition.hosted ? getDispatchers(tenant, definition.name) : []
}

/** Validates casts and enqueues them in one transaction. */
export const sendCasts = (target: ClientTarget, operation: string, messages: ReadonlyArray<CastInput>) => {
  const send = Effect.withFiber((fiber): Effect.Effect<void, CastError> => {
    const identify = () => {
      const id = newIdentity(target.tenant.backend)
      return operation === "castAll" ? id : traceMessageId(fiber.context, id)
    }
    const items = encodeCasts(target, operation, messages, getSendMetadata(target, fiber), identify)
    return Result.isFailure(items) ? Effect.fail(items.failure) : enqueueCasts(target, items.success)
  })
  const tag = operation === "castAll" ? undefined : messages[0]![0]
  return guardOperation(operation, inSendSpan(send, target, operation, tag))
}

/** Validates a tuid of the application and returns the server's keys. */
export const makeServerKeys = (
  definition: Definition,
  tenant: TenantRuntime,
  tuid: unknown
): Effect.Effect<ServerKeys, InvalidTuid> =>
  Effect.fromResult(
    Result.map(encodeTuid(definition, tuid), (stored) => new ServerKeys(tenant.prefix, stored, definition))
  )

/** Returns whether the server exists. */
export const exists = ({ keys, tenant }: ClientTarget): Effect.Effect<boolean, BackendError> =>
  runTransaction(tenant, (tx) => Effect.map(tx.get(keys.header), (header) => header !== undefined), AS_REQUEST)
