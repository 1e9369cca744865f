/**
 * The registry of hosts in this process. Senders use it to pass work to them directly instead of through the
 * store.
 *
 * Owner: the tenant layer. A host registers itself when it starts and deregisters before it stops.
 */
import { optionalReference } from "../../base/runtime/optionalReference.ts"

/** The interface that a host offers to senders in the same process. */
export interface LocalHost {
  /** Returns whether this is the preferred host of the server whose tuid has the given hash. */
  readonly isPreferred: (tuidHash: number) => boolean
  /**
   * Reports that a local commit wrote a server's ready marker, the key which says that the server has work, and
   * notified no other host. The host must run the server or pass the notification on. `awaitedUntilMillis` is the
   * wall-clock time until which a caller waits, or 0.
   */
  readonly wake: (packedTuid: Uint8Array, readyMarker: Uint8Array, awaitedUntilMillis: number) => void
  /**
   * Reports that a local commit set an alarm, the stored time at which a server must next be woken, and notified no
   * other host.
   */
  readonly wakeAt: (alarmMillis: number, shard: number) => void
}

/** The hosts of one tenant layer, by definition name. There is at most one host per definition. */
export type LocalHosts = Map<string, LocalHost>

/** The hosts of the current transaction's tenant layer. */
export const CurrentLocalHosts = optionalReference<LocalHosts>("tenant/LocalHosts")
