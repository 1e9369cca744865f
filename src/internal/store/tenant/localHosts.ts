/**
 * The registry of hosts and guests in this process. Senders use it to pass work to them directly instead of through the
 * store.
 *
 * Owner: the tenant layer. A host registers itself when it starts and deregisters before it stops.
 */
import type * as Context from "effect/Context"
import type * as Effect from "effect/Effect"
import { memoize } from "effect/Function"
import type * as Tuple from "../../../Tuple.ts"
import { optionalReference } from "../../base/runtime/optionalReference.ts"

/** The interface that a host offers to senders in the same process. */
export interface LocalHost {
  /** Returns whether this is the preferred host of the server whose tuid has the given hash. */
  readonly isPreferred: (tuidHash: number) => boolean
  /**
   * Reports that a local commit wrote a server's ready marker and notified no other host. The host must run the server
   * or pass the notification on.
   */
  readonly wake: (packedTuid: Uint8Array, readyMarker: Uint8Array) => void
  /** Reports that a local commit set an alarm and notified no other host. */
  readonly wakeAt: (alarmMillis: number) => void
  /** Sends a call that may run inline. Returns `undefined` if the call can only be enqueued. */
  readonly call: (
    server: { readonly tuid: Tuple.Tuple; readonly packed: Uint8Array; readonly hash: number },
    tag: string,
    payload: unknown,
    timeoutMillis: number,
    terms?: { readonly key?: string | undefined; readonly expiresMillis?: number | undefined }
  ) => Effect.Effect<unknown, unknown> | undefined
}

/** The hosts of one tenant layer, by definition name. There is at most one host per definition. */
export type LocalHosts = Map<string, LocalHost>

/** The `call` functions of the open `layerInline` layers, by the services of their tenant layer and definition name. */
export const localGuests = memoize((_services: Context.Context<never>) => new Map<string, Array<LocalHost["call"]>>())

/** The hosts of the current transaction's tenant layer. */
export const CurrentLocalHosts = optionalReference<LocalHosts>("tenant/LocalHosts")
