/**
 * Builds `Tenant.layer`. It opens the tenant's key prefix, and starts the parts that all servers, jobs and workflows of
 * the tenant share in this process, such as the process record and the delivery of replies.
 *
 * The order matters. The parts close in reverse order with the layer's scope, so a part must be created after those
 * that it still uses while it closes.
 */
import * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import * as Exit from "effect/Exit"
import * as Layer from "effect/Layer"
import * as Scope from "effect/Scope"
import { Backend } from "../../../Backend.ts"
import type { BackendError } from "../../../BackendError.ts"
import { retryIdempotent } from "../../backend/shared/retries.ts"
import { KeyedTasks } from "../../base/background/coalescer.ts"
import { forbidInDryRun } from "../../base/runtime/dryRun.ts"
import { findEffectProblem } from "../../base/runtime/effectCheck.ts"
import { startCounters } from "../../base/telemetry/defects.ts"
import { summarizeRepeats } from "../../base/telemetry/repeats.ts"
import { captureContext } from "../../base/telemetry/userContext.ts"
import { CurrentReceiverStarts } from "../fields/starts.ts"
import { copyKey, userPrefix } from "../keys/layout.ts"
import { CommitMarkers } from "../keys/processTables.ts"
import { EnqueueBatcher } from "../messaging/enqueueBatcher.ts"
import { CurrentLocalHosts } from "../messaging/localHosts.ts"
import { CurrentPendingReplies, PendingReplies } from "../messaging/pendingReplies.ts"
import { ActivityRecorder, CurrentActivityRecorder } from "../monitoring/activityRecorder.ts"
import { reportTenantDelay } from "../monitoring/delayGauge.ts"
import { recordOverload } from "../monitoring/overloadReport.ts"
import { CurrentProcessRecordKeeper, ProcessRecordKeeper } from "../processes/processRecord.ts"
import { Readiness } from "../processes/readiness.ts"
import { makeIdSource } from "../table/limits.ts"
import { CleanupQueue } from "../tenant/cleanupQueue.ts"
import { CurrentTenantStarter, makeTenantStarter } from "../tenant/lifetime.ts"
import { CurrentLogTrimmer, LogTrimmer } from "../tenant/logTrimmer.ts"
import { checkPath, failInvalid } from "../tenant/path.ts"
import { CurrentTenant, OuterTenants, ProvidedTenant, type Tenant, type TenantRuntime } from "../tenant/service.ts"
import { WorkGate } from "../tenant/workGate.ts"
import { guardOperation } from "../transaction/guards/operationGuard.ts"
import { WaitingRequests } from "../transaction/overload/waitingRequests.ts"
import { Recovery, storeChanges } from "../transaction/recovery/recovery.ts"
import { CommitMarkerPool } from "../transaction/retries/commitMarkers.ts"
import { awaitStoreDuringShutdown } from "../transaction/time/storeWaits.ts"
import { KeyWatcher } from "../watches/keyWatcher.ts"
import { fallbacks } from "../watches/watchLoop.ts"

/** A process can build several layers on one store, and each layer has its own pending replies and commit markers. */
const makeInstanceId = makeIdSource("tenant layer")

/** Closes a part of the tenant layer when the scope closes. */
const closedWithScope = <A extends { close(): Effect.Effect<unknown> }>(part: A) =>
  Effect.as(Effect.addFinalizer(() => Effect.suspend(() => part.close())), part)

/** Returns whether `effect-dgen copy` has begun to fill a tenant and has not verified it. It cannot fill a memory store. */
const isUnfinishedCopy = ({ begin, name }: Backend["Service"], prefix: Uint8Array) =>
  name === "memory" ? Effect.succeed(false) : retryIdempotent(Effect.acquireUseRelease(
    begin,
    (driver) => Effect.map(driver.get(copyKey(prefix)), (checkpoint) => checkpoint !== undefined),
    (driver) => Effect.sync(() => driver.close())
  ))

/** A tenant that `findTenant` has looked up without creating it. */
export interface FoundTenant {
  readonly path: ReadonlyArray<string>
  readonly prefix: Uint8Array
  /** The store's epoch at the lookup. It changes when the store may have lost commits, as in a restore. */
  readonly epoch: number
}

export const findTenant = Effect.fnUntraced(function*(
  { directory, timeline }: Backend["Service"],
  path: ReadonlyArray<string>
): Effect.fn.Return<FoundTenant | undefined, BackendError> {
  const { epoch } = timeline
  const prefix = yield* directory.find(path)
  return prefix && { path, prefix, epoch }
})

/** Opens `found`, or else the tenant at `path`, which it creates if necessary. */
const makeTenant = Effect.fnUntraced(function*(path: ReadonlyArray<string>, found?: FoundTenant) {
  yield* forbidInDryRun("Tenant.layer")
  yield* checkPath("Tenant.layer", path)
  const problem = findEffectProblem()
  if (problem !== undefined) return yield* failInvalid(`Tenant.layer: ${problem}`)
  const backend = yield* Backend
  const { epoch } = found ?? backend.timeline
  const prefix = found?.prefix ?? (yield* backend.directory.open(path))
  if (yield* isUnfinishedCopy(backend, prefix)) {
    return yield* failInvalid(
      `Tenant.layer: ${JSON.stringify(path)} is an unfinished copy. Run effect-dgen copy again to finish it`
    )
  }
  yield* summarizeRepeats
  yield* startCounters({ fallbacks, storeChanges })
  const instance = makeInstanceId(backend)
  // The parts run transactions before the tenant is complete. They get `keyspace`, or one of its two extensions below.
  const keyspace = { backend, prefix, userPrefix: userPrefix(prefix), services: Context.empty() }
  const context = yield* Effect.context<never>()
  const backgroundContext = captureContext(context)
  const processRecord = yield* closedWithScope(new ProcessRecordKeeper(keyspace, instance, backgroundContext))
  const readiness = yield* Readiness.acquire(backend, backgroundContext)
  const commitMarkers = backend.commitCanBeUnknown
    ? new CommitMarkerPool(CommitMarkers.in(prefix, [instance]).prefix, processRecord)
    : undefined
  const cleanupQueue = yield* closedWithScope(new CleanupQueue(keyspace, instance, context))
  const recovery: Recovery = yield* Recovery.make({
    path: [...path],
    target: { ...keyspace, commitMarkers },
    epoch,
    expectsRemoval: found !== undefined,
    stop: Effect.suspend(() => Scope.close(scope, Exit.void))
  })
  const withRecovery = { ...keyspace, commitMarkers, readiness, recovery }
  const logTrimmer = yield* closedWithScope(
    new LogTrimmer(withRecovery, context, yield* Scope.fork(yield* Scope.Scope))
  )
  const activityRecorder = yield* closedWithScope(new ActivityRecorder(withRecovery, backgroundContext))
  let awaitEnqueues: Effect.Effect<void> = Effect.void
  // If a call's enqueue commits after its caller has left, it asks `cleanupQueue` to delete the row which says that the
  // caller waits. So enqueues must end before that queue closes.
  yield* Effect.addFinalizer(() => awaitStoreDuringShutdown(backend, awaitEnqueues))
  // The scope of the tenant's running work. `recovery` can close it early, to stop that work.
  const scope = yield* Scope.fork(yield* Scope.Scope)
  const pendingReplies = yield* Scope.provide(PendingReplies.make(withRecovery, instance), scope)
  yield* recovery.addStep(Effect.sync(() => pendingReplies.resetCursor()))
  const services = Context.empty().pipe(
    Context.add(CurrentLocalHosts, new Map()),
    Context.add(CurrentActivityRecorder, activityRecorder),
    Context.add(CurrentLogTrimmer, logTrimmer),
    Context.add(CurrentReceiverStarts, Context.get(context, CurrentReceiverStarts) ?? new WeakMap()),
    Context.add(CurrentTenantStarter, makeTenantStarter(() => tenant)),
    Context.add(CurrentProcessRecordKeeper, processRecord),
    Context.add(CurrentPendingReplies, pendingReplies)
  )
  const waitingRequests = new WaitingRequests(context, (caller) => recordOverload(tenant, null, caller))
  const withServices = { ...withRecovery, services, waitingRequests, writes: { count: 0 } }
  const enqueueBatcher = yield* Scope.provide(EnqueueBatcher.make(withServices), scope)
  awaitEnqueues = enqueueBatcher.awaitTransactions
  const keyWatcher = yield* Scope.provide(KeyWatcher.make(withServices, backgroundContext), scope)
  const tenant: TenantRuntime = CurrentTenant.of({
    ...withServices,
    path: [...path],
    instance,
    pendingReplies,
    enqueueBatcher,
    cleanupQueue,
    keyWatcher,
    gate: new WorkGate(withServices, backgroundContext, scope),
    processRecord,
    scope,
    context: backgroundContext,
    tasks: new KeyedTasks(scope)
  })
  yield* recovery.addStep(Effect.asVoid(tenant.gate.confirm))
  yield* Scope.provide(reportTenantDelay(tenant), scope)
  return tenant
})

const layerOuterTenants: Layer.Layer<never> = Layer.fromBuild(() =>
  Effect.map(Effect.context<never>(), (context) => {
    const outer = Context.getOrUndefined(context, CurrentTenant)
    return outer === undefined
      ? Context.empty()
      : Context.make(OuterTenants, [...Context.get(context, OuterTenants), outer])
  })
)

const toLayer = (make: ReturnType<typeof makeTenant>): Layer.Layer<Tenant, BackendError, Backend> => {
  const layer = Layer.effectContext(Effect.map(
    guardOperation("Tenant.layer", make),
    (tenant) => Context.add(Context.make(CurrentTenant, tenant), ProvidedTenant, tenant)
  ))
  // Effect builds `layer` only once, but runs `Layer.flatMap` in each place where the tenant is provided.
  return Layer.flatMap(
    layerOuterTenants,
    (outer) => Layer.flatMap(layer, (own) => Layer.succeedContext(Context.merge(outer, own)))
  )
}

export const layerOfPath = (path: ReadonlyArray<string>) => toLayer(makeTenant(path))

/** Never creates the tenant. If that has been removed since it was found, the layer's transactions fail with `Closed`. */
export const layerOfFound = (found: FoundTenant) => toLayer(makeTenant(found.path, found))
