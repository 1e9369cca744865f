/**
 * The hosts and guests of a tenant layer, which may run its calls inline.
 *
 * Owner: the tenant layer. A host or a guest adds itself when it starts, and removes itself when it stops.
 */
import type * as Effect from "effect/Effect"
import { memoize } from "effect/Function"
import type { ServerRef } from "../../queue/readyIndex.ts"
import type { Keyspace } from "../../store/transaction/attempt.ts"
import type { Ticket } from "../admission/ticket.ts"
import type { CheckedMessage } from "./enqueue.ts"
import type { ClientTarget } from "./target.ts"

/** A validated call that may be sent. */
export interface OutgoingCall {
  readonly checked: CheckedMessage
  readonly timeoutMillis: number
  /** What the wait for admission has left of the timeout. */
  readonly remainingMillis: number
  /** Absent for a priority call, which needs no admission. */
  readonly ticket: Ticket | undefined
}

/** Sends a call that may run inline. Returns `undefined` if the call can only be enqueued. */
export type LocalCaller = (server: ServerRef, call: OutgoingCall) => Effect.Effect<unknown, unknown> | undefined

type Callers = Record<"host" | "guest", ReadonlyArray<LocalCaller>>

const callersByName = memoize((_services: Keyspace["services"]) => new Map<string, Callers>())

/** Lets a host or a guest run the calls to a definition. Returns a function that ends this. */
export const addLocalCaller = ({ services }: Keyspace, name: string, role: keyof Callers, caller: LocalCaller) => {
  const callers = callersByName(services).get(name) ?? { host: [], guest: [] }
  callersByName(services).set(name, callers)
  callers[role] = [...callers[role], caller]
  return () => {
    callers[role] = callers[role].filter((other) => other !== caller)
  }
}

export const hasGuest = ({ services }: Keyspace, name: string): boolean =>
  callersByName(services).get(name)?.guest[0] !== undefined

/** Passes a call to the host or to a guest. Returns `undefined` if neither can try it inline. */
export const sendLocally = ({ definition, keys, tenant }: ClientTarget, call: OutgoingCall) => {
  const callers = definition.hosted ? callersByName(tenant.services).get(definition.name) : undefined
  return callers?.host[0]?.(keys.ref, call) ?? callers?.guest[0]?.(keys.ref, call)
}
