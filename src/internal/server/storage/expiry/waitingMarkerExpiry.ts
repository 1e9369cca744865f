/**
 * A waiting marker is the stored key that says that a caller still awaits its reply. This file deletes those that
 * crashed callers leave, which would otherwise accumulate. A marker expires when it is older than the maximum call
 * timeout plus the clock skew. The server's expiry alarm, a stored time that a sweeper acts on, triggers the deletion,
 * so the server need not run.
 *
 * A call sets that alarm when it is deferred, or when it is a priority call and loses its lock. Other calls do not,
 * because the handling of their message clears the waiting marker.
 * A slow scan sets the alarm for any marker that stays nevertheless (`hosting/reconciler.ts`,
 * `storage/expiry/expiry.ts`).
 */
import * as Effect from "effect/Effect"
import { mapRead } from "../../../base/runtime/eager.ts"
import { isTime, MAX_CALL_TIMEOUT_MILLIS } from "../../../store/table/limits.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import { ensureExpiryDueBy } from "../agenda/access.ts"
import { type ServerKeys, WaitingMarkers } from "../layout/layout.ts"

/** The maximum call timeout, plus an hour for clock skew. */
const LIFETIME_MILLIS = MAX_CALL_TIMEOUT_MILLIS + 60 * 60_000

/**
 * Reads the oldest waiting markers. One with a malformed key counts as expired, so that it does not hide the others.
 */
const readOldest = (tx: Attempt, keys: ServerKeys, limit: number) =>
  mapRead(WaitingMarkers.of(keys).range(tx, { limit, snapshot: true }), (rows) =>
    rows.map(({ key, rawKey }) => {
      const millis = key?.[0]
      const dueMillis = isTime(millis) ? Math.max(0, millis + LIFETIME_MILLIS) : 0
      return { key: rawKey, dueMillis: isTime(dueMillis) ? dueMillis : 0 }
    }))

/** Returns the time at which the server's oldest waiting marker expires, or `Infinity`. */
export const nextWaitingMarkerExpiry = (tx: Attempt, keys: ServerKeys): Effect.Effect<number> =>
  Effect.map(readOldest(tx, keys, 1), ([oldest]) => oldest?.dueMillis ?? Infinity)

/** Sets the alarm for the waiting marker of a call that was sent at `sentMillis`. */
export const scheduleWaitingMarkerExpiry = (tx: Attempt, keys: ServerKeys, sentMillis: number): Effect.Effect<void> =>
  ensureExpiryDueBy(tx, keys, sentMillis + LIFETIME_MILLIS)

/** Deletes up to `limit` expired waiting markers, and returns the time at which the next one expires, or `Infinity`. */
export const sweepWaitingMarkers = (tx: Attempt, keys: ServerKeys, limit: number): Effect.Effect<number> =>
  mapRead(readOldest(tx, keys, limit + 1), (markers) => {
    const expired = markers.slice(0, limit).filter(({ dueMillis }) => dueMillis <= tx.timeMillis)
    for (const { key } of expired) tx.clear(key)
    return markers[expired.length]?.dueMillis ?? Infinity
  })
