/**
 * The access period of a server: the time in which a proxied subscription stays authorized. A period ends when the
 * server is deleted, and when the application ends its subscriptions. Creating the server does not end one.
 *
 * A proxy authorizes a client when it subscribes. If the server is then deleted, and created again for another user,
 * the old subscription must not receive the new user's data.
 *
 * A subscription reads the period in the same transaction as each state or page of events. It therefore needs no
 * notification to be safe, and watches its keys only to end promptly.
 */
import * as Effect from "effect/Effect"
import * as Bytes from "../../../base/encoding/bytes.ts"
import { allReads } from "../../../base/runtime/eager.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import * as Header from "../../storage/header.ts"
import { type ServerKeys, SubscriptionsEnded } from "../../storage/layout.ts"
import { type EventLogKeys, Terminated } from "./layout.ts"
import { changeWatchKey } from "./log.ts"

export interface AccessPeriod {
  /** `undefined` if the server does not exist. */
  readonly incarnation: number | undefined
  /** Identifies the last call of `endSubscriptions`. */
  readonly lastEnd: string | undefined
  /** Identifies the last termination that a log has recorded. A server in its initial state can emit without being stored. */
  readonly lastTermination: string | undefined
}

/** The keys to watch. A termination also changes the head of the log. */
export const accessPeriodKeys = (keys: ServerKeys) => [keys.header, SubscriptionsEnded.prefixOf(keys)] as const

export const readAccessPeriod = (tx: Attempt, keys: ServerKeys, log?: EventLogKeys): Effect.Effect<AccessPeriod> => {
  const all: Array<Uint8Array> = [...accessPeriodKeys(keys)]
  if (log !== undefined) all.push(Terminated.prefixOf(log))
  return Effect.mapEager(allReads(all.map((key) => tx.get(key, "snapshot"))), ([header, lastEnd, lastTermination]) => ({
    incarnation: Header.tryDecode(header)?.incarnation,
    lastEnd: lastEnd && Bytes.toLatin1(lastEnd),
    lastTermination: lastTermination && Bytes.toLatin1(lastTermination)
  }))
}

export const isIncarnationOver = (seen: AccessPeriod, current: AccessPeriod): boolean => {
  const wasDeleted = seen.incarnation !== undefined && seen.incarnation !== current.incarnation
  const wasTerminated = current.lastTermination !== undefined && current.lastTermination !== seen.lastTermination
  return wasDeleted || wasTerminated
}

export const isPeriodOver = (seen: AccessPeriod, current: AccessPeriod): boolean =>
  isIncarnationOver(seen, current) || seen.lastEnd !== current.lastEnd

/** Ends the access period. It has a row of its own, because the server need not exist, and a batch rewrites the header. */
export const endSubscriptions = (tx: Attempt, keys: ServerKeys): void =>
  changeWatchKey(tx, SubscriptionsEnded.prefixOf(keys))
