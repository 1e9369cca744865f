/**
 * The registry of hosts in this process. Senders use it to pass work to a local host directly instead of through the
 * store.
 *
 * Owner: the tenant layer. A host registers itself when it starts and deregisters before it stops.
 */
import * as Context from "effect/Context"
import type * as Effect from "effect/Effect"
import type * as Tuple from "../../Tuple.ts"

/**
 * A transaction attempt notifies a shard by incrementing the shard's watch key. These callbacks tell the host how far
 * that increment has progressed.
 */
export interface ShardNotification {
  /**
   * Called when the increment is visible in this process. The commit can still fail, for example if it conflicts with
   * an external commit.
   */
  readonly onPreCommitted: () => void
  /** Called when the increment is durable. */
  readonly onCommit: () => void
  /**
   * Called when the transaction attempt ends. If the commit result is unknown, the increment may still have been
   * applied.
   */
  readonly onEnd: () => void
}

/** The interface that a host offers to senders in the same process. */
export interface LocalHost {
  /**
   * Tells the host that a transaction attempt in this process will notify a shard. The host uses this to distinguish
   * local from external notifications.
   */
  readonly beginNotification: (shard: number) => ShardNotification
  /**
   * Reports that a local commit wrote a server's ready marker, the key that tells hosts to run the server. `tuid` is
   * the server's encoded tuple id. Returns whether this is the server's preferred host.
   */
  readonly wake: (tuid: Uint8Array, readyMarker: Uint8Array, shard: number) => boolean
  /** Runs a call inline. Returns `undefined` if the server is placed on another host. */
  readonly call: (
    tuid: Tuple.Tuple,
    tag: string,
    payload: unknown,
    timeoutMillis: number,
    idempotencyKey?: string
  ) => Effect.Effect<unknown, unknown> | undefined
}

/** The hosts of one tenant layer, by definition name. There is at most one host per definition. */
export type LocalHosts = Map<string, LocalHost>

/** The hosts of the current transaction's tenant layer. */
export const CurrentLocalHosts = Context.Reference<LocalHosts | undefined>("effect-dgen/tenant/LocalHosts", {
  defaultValue: () => undefined
})
