/**
 * The `Tenant` service, through which all code finds its tenant's store and background work. Applications must not
 * depend on those internals, so one object has two types: the public `Tenant` shows only the path, and the internal
 * `CurrentTenant` shows the whole `TenantRuntime`.
 */
import * as Context from "effect/Context"
import type * as Scope from "effect/Scope"
import type { KeyedTasks } from "../../base/background/coalescer.ts"
import type { EnqueueBatcher } from "../messaging/enqueueBatcher.ts"
import type { PendingReplies } from "../messaging/pendingReplies.ts"
import type { ProcessRecordKeeper } from "../processes/processRecord.ts"
import type { Readiness } from "../processes/readiness.ts"
import type { WaitingRequests } from "../transaction/overload/waitingRequests.ts"
import type { Recovery } from "../transaction/recovery/recovery.ts"
import type { TransactionTarget } from "../transaction/retries/transactionState.ts"
import type { KeyWatcher } from "../watches/keyWatcher.ts"
import type { CleanupQueue } from "./cleanupQueue.ts"
import type { WorkGate } from "./workGate.ts"

/**
 * The tenant in which transactions, servers and jobs run. Provide it with `Tenant.layer`; it cannot be implemented by hand.
 *
 * @since 0.1.0
 * @category services
 */
export class Tenant extends Context.Service<Tenant, {
  readonly "~effect-dgen/Tenant": never
  /** The path that was passed to `Tenant.layer`. */
  readonly path: ReadonlyArray<string>
}>()("effect-dgen/Tenant") {}

/** The state of one tenant layer. */
export interface TenantRuntime extends TransactionTarget {
  readonly path: ReadonlyArray<string>
  /** The id of this layer, unique among all layers on the same store in any process. */
  readonly instance: Uint8Array
  /** The calls of this layer that are waiting for a reply. */
  readonly pendingReplies: PendingReplies
  /** Batches the concurrent enqueues of this layer into shared transactions. */
  readonly enqueueBatcher: EnqueueBatcher
  /** Deletes the keys that failed or interrupted operations of this layer left behind. */
  readonly cleanupQueue: CleanupQueue
  /** Watches the keys to which this layer has subscriptions. */
  readonly keyWatcher: KeyWatcher
  /** Says whether this layer may start work. */
  readonly gate: WorkGate
  /** Renews the row that shows this layer to be alive. */
  readonly processRecord: ProcessRecordKeeper
  /** Notices that the process keeps losing queries, which makes `Tenant.ping` fail. */
  readonly readiness: Readiness
  /** Brings the layer up to date after a restore or a failover, or stops it if its tenant is gone. */
  readonly recovery: Recovery
  readonly waitingRequests: WaitingRequests
  /** Counts the attempts that have written, except periodic checks, so that loops can tell that the tenant is idle. */
  readonly writes: { count: number }
  /** The scope in which the tenant's background fibers run. It closes with the layer, or when `recovery` stops it. */
  readonly scope: Scope.Scope
  /** The context in which the layer was built, for work that belongs to no single caller. */
  readonly context: Context.Context<never>
  /** Runs background tasks in `scope`. */
  readonly tasks: KeyedTasks
}

/** The key of the `Tenant` service for use inside the library. */
export const CurrentTenant: Context.Service<Tenant, TenantRuntime> = Context.Service(Tenant.key)

/**
 * A further key, with which a proxy refuses a request of another tenant. Effect runs an HTTP handler with
 * the services of its layer, whose `Tenant` hides that of the request. That layer is built without this key, so the
 * request's tenant stays visible here.
 */
export const ProvidedTenant = Context.Service<never, TenantRuntime>("effect-dgen/ProvidedTenant")

/** The tenants that the current one hides, because its layer was provided inside theirs. */
export const OuterTenants = Context.Reference<ReadonlyArray<TenantRuntime>>("effect-dgen/OuterTenants", {
  defaultValue: () => []
})
