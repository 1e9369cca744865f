/**
 * Tells a subscription through the proxy when its authorization has run out. The proxy authorizes a client only when it
 * subscribes. If the server is then deleted, and created again for another user, the old subscription must not receive
 * the new user's data.
 *
 * An authorization therefore lasts for one _access period_. A period ends when the server is killed or deletes itself
 * with `terminate`, and when the application calls `endSubscriptions`. Creating the server does not end one.
 *
 * A subscription reads the period in the same transaction as each state or page of events. It therefore needs no
 * notification to be safe, and watches its keys only to end promptly.
 */
import * as Effect from "effect/Effect"
import * as Bytes from "../../../base/encoding/bytes.ts"
import { allReads } from "../../../base/runtime/eager.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import { type ServerKeys, SubscriptionsEnded } from "../../storage/layout/layout.ts"
import * as Header from "../../storage/rows/header.ts"
import { type EventLogKeys, Terminated } from "./layout.ts"
import { changeWatchKey } from "./log.ts"

export interface AccessPeriod {
  /** Tells this server from a deleted one with the same tuid. It is `undefined` if the server does not exist. */
  readonly incarnation: number | undefined
  /** Identifies the last call of `endSubscriptions`. */
  readonly lastEnd: string | undefined
  /**
   * Identifies the last `terminate` that the event log has recorded. A server can emit events without ever being
   * stored, and then has no `incarnation` that would show its deletion.
   */
  readonly lastTermination: string | undefined
}

/** The keys to watch. `Terminated` needs no watch, because a `terminate` also changes the log's watched head. */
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

/** Returns whether the server was deleted between two reads, even if it has been created again. */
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
