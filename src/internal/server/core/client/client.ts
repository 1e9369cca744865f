/**
 * Sends calls and casts to a server, which may run in any process. `api/client.ts` builds the public client on this.
 *
 * A cast is always enqueued. For a call, the queue costs two transactions, so a process that has the server's handlers
 * tries to handle the call itself, in one. A _dispatcher_ is a part of this process that has those handlers, such as a
 * host. If `chooseRoute` finds none, the call is enqueued, and the caller waits for the reply.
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

/** The dispatcher of a handle, the object that starting a server returns. Its calls fail when `onStop` fires. */
export interface HandleDispatcher extends CallDispatcher {
  readonly onStop: CancelSignal<unknown>
}

/** Sends a validated call, and returns its decoded reply. `handle` is given if the call is made through a handle. */
export const sendCall = (
  target: ClientTarget,
  operation: CallOperation,
  call: OutgoingCall,
  handle?: HandleDispatcher
) => {
  const { route, dispatcher } = chooseRoute(target, operation, call.checked, findDispatchers(target, handle))
  // `send` continues in `core/direct/localSend.ts` if the server runs here, and otherwise in `hosting/guestCalls.ts`.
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
    const makeMessageId = () => {
      const id = newIdentity(target.tenant.backend)
      return operation === "castAll" ? id : traceMessageId(fiber.context, id)
    }
    const items = encodeCasts(target, operation, messages, getSendMetadata(target, fiber), makeMessageId)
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
