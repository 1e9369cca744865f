/**
 * Chooses the route of a call, and sends it there. Going through the queue takes two transactions, so a process that has
 * the server's handlers tries to handle the call itself, in one. A _dispatcher_ is a part of this process that has those
 * handlers, such as a host. If `chooseRoute` finds none, the call is enqueued, and the caller waits for the reply.
 */
import type { CancelSignal } from "../core/client/cancellation.ts"
import { type OutgoingCall, runCall } from "../core/client/pendingCall.ts"
import { deliverQueued } from "../core/client/queuedCall.ts"
import { type CallDispatcher, getDispatchers, type Route } from "../hosting/dispatchers.ts"
import type { ClientTarget, Recipient } from "../storage/layout/target.ts"
import { hasUndeclaredField } from "../storage/manifest/messageFields.ts"

export type CallOperation = "call" | "priorityCall"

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

/**
 * Returns the route of a call, and the dispatcher that sends it. Without a dispatcher, the client enqueues the call
 * itself.
 */
const chooseRoute = (
  { definition, keys }: Recipient,
  operation: CallOperation,
  { data, message: { tag } }: OutgoingCall["checked"],
  dispatchers: ReadonlyArray<CallDispatcher>
): { readonly route: Route; readonly dispatcher: CallDispatcher | undefined } => {
  // A client with another protocol can send a field that the handlers lack. Only a consumer decides whether that may run.
  const lacksField = (dispatcher: CallDispatcher) =>
    dispatcher.definition !== definition && hasUndeclaredField(dispatcher.definition, tag, data)
  const owner = dispatchers.find((dispatcher) => dispatcher.owns(keys.ref))
  if (owner !== undefined) {
    if (lacksField(owner)) return { route: "queued", dispatcher: owner }
    if (operation === "priorityCall") return { route: "priority", dispatcher: owner }
    return { route: owner.mayRunInline() ? "inline" : "queued", dispatcher: owner }
  }
  // A host is a guest for the servers of other hosts.
  const guest = dispatchers.find((dispatcher) => dispatcher.mayRunInline())
  // A guest must not lock a server. It may also lack the message, because the client can have another protocol.
  if (guest?.definition.messages.get(tag)?.locks === false && !lacksField(guest)) {
    return { route: "guest", dispatcher: guest }
  }
  return { route: "queued", dispatcher: undefined }
}
