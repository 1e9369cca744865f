/**
 * Chooses the route of a call. Going through the queue takes two transactions, so a process that has the server's
 * handlers tries to handle the call itself, in one.
 *
 * Owner: the tenant layer owns the list of its hosts and guests. Each adds itself when it starts, and removes itself when
 * it stops.
 */
import type * as Effect from "effect/Effect"
import { memoizeAcrossCopies } from "../../../base/platform/acrossCopies.ts"
import type { ServerRef } from "../../../queue/readyIndex.ts"
import type { Keyspace } from "../../../store/transaction/attempt/attempt.ts"
import { hasUndeclaredField } from "../../storage/messageFields.ts"
import type { Recipient } from "../../storage/target.ts"
import type { OutgoingCall } from "./pendingCall.ts"

/**
 * - `queued`: one transaction enqueues the call, and a consumer handles it in another.
 * - `inline`: the process that runs the server handles the call in a single transaction.
 * - `guest`: the same, in a process that has the handlers but is not the server's host.
 * - `priority`: the call is handled in a single transaction, ahead of the queue.
 *
 * An inline call and a guest's call fall back to the queue if the server turns out to be busy. So does a guest's call
 * whose handler requests an ordinary action.
 */
export type Route = "queued" | "inline" | "guest" | "priority"

/** The routes of a call to a server that runs in this process. */
export type OwnerRoute = Exclude<Route, "guest">

export type CallOperation = "call" | "priorityCall"

/** A part of this process that has the handlers of a definition: a handle, a host or a `layerInline`. */
export interface CallDispatcher {
  readonly role: "handle" | "host" | "guest"
  readonly definition: Recipient["definition"]
  /** Returns whether the server runs here, and not on another host. */
  owns(server: ServerRef): boolean
  /** Returns whether calls may bypass the queue. They may not without a consumer, or with a `consumeK` above 1. */
  mayRunInline(): boolean
  /**
   * Sends a call, and returns its decoded reply. `api/handle.ts` and `hosting/activationTable.ts` implement it: they
   * pass the server's instance to `sendOnRoute` (`core/direct/localSend.ts`), or on the `guest` route to `sendAsGuest`.
   */
  send(server: ServerRef, route: Route, call: OutgoingCall): Effect.Effect<unknown, unknown>
}

/**
 * Returns the route of a call, and the dispatcher that sends it. Without a dispatcher, the client enqueues the call
 * itself.
 */
export const chooseRoute = (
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

const dispatchersByName = memoizeAcrossCopies(
  "callDispatchers",
  (_services: Keyspace["services"]) => new Map<string, ReadonlyArray<CallDispatcher>>()
)

/** Returns the host and the guests that a tenant layer has for a definition. */
export const getDispatchers = ({ services }: Keyspace, name: string): ReadonlyArray<CallDispatcher> =>
  dispatchersByName(services).get(name) ?? []

/** Lets a host or a guest run the calls to a definition. Returns a function that ends this. */
export const addDispatcher = (tenant: Keyspace, name: string, dispatcher: CallDispatcher): () => void => {
  const byName = dispatchersByName(tenant.services)
  const others = getDispatchers(tenant, name)
  // The host goes first, so that a process with both caches each state once.
  byName.set(name, dispatcher.role === "host" ? [dispatcher, ...others] : [...others, dispatcher])
  return () => {
    byName.set(name, getDispatchers(tenant, name).filter((other) => other !== dispatcher))
  }
}
