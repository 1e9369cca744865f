/**
 * Lets a call find the handlers of its server in this process, so that it need not go through the queue. A client is
 * built without them, and a host or a guest can start and stop while the client is in use.
 *
 * Owner: the tenant layer owns the list of its hosts and guests. Each adds itself when it starts, and removes itself when
 * it stops.
 */
import type * as Effect from "effect/Effect"
import { memoizeAcrossCopies } from "../../base/platform/acrossCopies.ts"
import type { ServerRef } from "../../queue/readyIndex.ts"
import type { Keyspace } from "../../store/transaction/attempt/attempt.ts"
import type { OutgoingCall } from "../core/client/pendingCall.ts"
import type { OwnerRoute } from "../core/direct/localSend.ts"
import type { Recipient } from "../storage/layout/target.ts"

/**
 * - `queued`: one transaction enqueues the call, and a consumer handles it in another.
 * - `inline`: the process that runs the server handles the call in a single transaction.
 * - `guest`: the same, in a process that has the handlers but is not the server's host.
 * - `priority`: the call is handled in a single transaction, ahead of the queue.
 *
 * An inline call and a guest's call fall back to the queue if the server turns out to be busy. So does a guest's call
 * whose handler requests an ordinary action.
 */
export type Route = OwnerRoute | "guest"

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
