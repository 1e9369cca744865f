/**
 * Starts what a process needs to run the hosted servers of a definition, and stops it when the scope closes.
 *
 * - `startHost` implements `layerHost`. A host consumes the queues of its servers, and runs the definition's background
 *   work. There is one host per definition and tenant layer. Senders in this process can find it in `LocalHosts` for
 *   its whole lifetime.
 * - `startGuest` implements `layerInline`. A _guest_ consumes no queue. It only runs its own process's calls inline,
 *   which spares them the wait for a host.
 *
 * Both check the definition, and register a `CallDispatcher`, through which the calls of this process find the
 * handlers. In the dry run of `Deployment.check`, they start nothing.
 */
import * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import * as Scope from "effect/Scope"
import { limitCache } from "../../base/memory/cacheBudget.ts"
import { allReads } from "../../base/runtime/eager.ts"
import { guardContext } from "../../base/telemetry/userContext.ts"
import { ensureJobRetention } from "../../jobs/maintenance/retention.ts"
import { declareFields } from "../../store/fields/newFields.ts"
import { CurrentLocalHosts } from "../../store/messaging/localHosts.ts"
import { reportDelay } from "../../store/monitoring/delayGauge.ts"
import { ensureRemovalGauge } from "../../store/monitoring/removalGauge.ts"
import { type Role, withRoles } from "../../store/roles/registry.ts"
import { addIdleCheck } from "../../store/tenant/idleChecks.ts"
import { addShutdown, forkTenantScope, withTenantScope } from "../../store/tenant/lifetime.ts"
import { registerName } from "../../store/tenant/names.ts"
import { CurrentTenant, type TenantRuntime } from "../../store/tenant/service.ts"
import { withAttempt } from "../../store/transaction/attempt/service.ts"
import { transact } from "../../store/transaction/retries/retryLoop.ts"
import { registerDefinition } from "../core/consumer/start.ts"
import { NO_SIDE_EFFECTS } from "../core/instance/instance.ts"
import type { Behaviour, HostOptions, SideEffectHandlers } from "../definition/model/model.ts"
import { RegisteredBehaviours, RegisteredOutboxes } from "../definition/model/registries.ts"
import { invalidOption } from "../definition/options/parse.ts"
import { leaveRetentionToHosts, startEventMaintenance } from "../features/events/maintenance.ts"
import { serverRemovals } from "../features/events/nextRemovals.ts"
import { registerHostIndexes, startBackfills } from "../features/indexes/backfill.ts"
import { startIndexComparison } from "../features/indexes/changedFunctions.ts"
import { acquireOutboxWorker } from "../features/outbox/worker.ts"
import { publishManifest } from "../storage/manifest/manifest.ts"
import { getMessageReceiver } from "../storage/manifest/messageFields.ts"
import { ActivationTable } from "./activationTable.ts"
import { startBacklogSampler } from "./backlogSampler.ts"
import { addDispatcher, type CallDispatcher } from "./dispatchers.ts"
import { Host } from "./host.ts"
import { checkHost, dueOfHost } from "./idleCheck.ts"
import { startReconciler } from "./reconciler.ts"

/** A call runs on the host or on any guest, so they must all have the same handlers. */
const registerBehaviour = (behaviour: Behaviour, tenant: TenantRuntime) => {
  const { name } = behaviour.definition
  const problem =
    "differs from that of another layerHost or layerInline in this tenant layer. Give them the same behaviour"
  return registerName(tenant, ["behaviour", name], invalidOption(name, "behaviour", problem), [behaviour])
}

/** A `consumeK` above 1 asks for batches of queued messages, so calls then never run inline. */
const dispatcherOf = (host: Host): CallDispatcher => ({
  role: "host",
  definition: host.definition,
  owns: (server) => host.isPreferred(server.hash),
  mayRunInline: () => !host.isClosed && host.config.options.consumeK === 1,
  send: host.activations.sendCall
})

/** Hosts the servers of a definition until the scope closes. */
export const startHost = Effect.fnUntraced(
  function*(behaviour: Behaviour, effects: SideEffectHandlers, options: HostOptions) {
    const { definition } = behaviour
    const { name } = definition
    if (!definition.hosted) {
      return yield* invalidOption(name, "hosted", "must be true in the definition to use layerHost")
    }
    if (definition.lockingTags.length > 0 && options.lockTimeoutMillis === Infinity) {
      const problem = "must be set because some messages lock, and the locks of a crashed host must expire"
      return yield* invalidOption(name, "lockTimeout", problem)
    }
    const tenant = yield* CurrentTenant
    const hosts = Context.get(tenant.services, CurrentLocalHosts)!
    yield* registerDefinition(definition, tenant)
    const problem = "was already built for this tenant layer. Build only one host per definition and process"
    yield* registerName(tenant, ["host", name], invalidOption(name, "layerHost", problem))
    yield* registerBehaviour(behaviour, tenant)
    const context = yield* Effect.context<never>()
    if (yield* RegisteredBehaviours.addIfDryRun(tenant, name, { behaviour, consumes: true })) {
      yield* RegisteredOutboxes.addIfDryRun(tenant, name, definition)
      const closed = new Host({ tenant, behaviour, effects, options, context })
      return yield* Effect.as(closed.close, closed)
    }
    // The manifest is the stored description of the definition, for tools and guests.
    const storeManifest = withAttempt((tx) =>
      allReads([declareFields(tx, getMessageReceiver(definition)), publishManifest(tx, definition)])
    )
    const register = Effect.andThen(storeManifest, withAttempt((tx) => registerHostIndexes(tx, definition)))
    const hostScope = yield* forkTenantScope(tenant)
    // A role is an entry in the process registry that says what this process runs.
    const indexRoles = definition.indexes.map((index): Role => ["index", name, index.name, index.version])
    yield* Scope.provide(
      withRoles(
        tenant,
        [["host", name], ...indexRoles],
        (storeRoles) => transact(tenant, Effect.andThen(register, storeRoles))
      ),
      hostScope
    )
    yield* Scope.provide(limitCache(options.maxCacheBytes), hostScope)
    // The host must learn when the tenant is paused.
    yield* tenant.gate.follow
    const host = new Host({ tenant, behaviour, effects, options, context })
    hosts.set(name, host)
    const removeDispatcher = addDispatcher(tenant, name, dispatcherOf(host))
    const unregister = () => {
      hosts.delete(name)
      removeDispatcher()
    }
    yield* Scope.addFinalizer(hostScope, Effect.sync(unregister))
    // After a restore or a failover, the manifest may be lost, and work that the host has handled may be back.
    yield* Scope.provide(tenant.recovery.addStep(Effect.andThen(storeManifest, host.forgetWork)), hostScope)
    // Report the host's unfinished work to `runUntilIdle`, and measure its backlog and its delay.
    yield* Scope.provide(addIdleCheck(tenant, checkHost(host), dueOfHost(host)), hostScope)
    yield* Scope.provide(startBacklogSampler(host), hostScope)
    yield* Scope.provide(reportDelay(host.delayMillis), hostScope)
    // Start the background work. The reconciler scans for servers whose work no notification would reveal.
    yield* startReconciler(tenant)
    ensureJobRetention(tenant)
    ensureRemovalGauge(tenant, serverRemovals)
    yield* Scope.provide(startEventMaintenance(tenant, definition), hostScope)
    yield* Scope.provide(startBackfills(tenant, definition), hostScope)
    yield* Scope.provide(startIndexComparison(tenant, definition), hostScope)
    // Stop the host and the outbox worker, which runs durable actions, concurrently, to share one grace period.
    yield* Effect.uninterruptibleMask((restore) =>
      Effect.flatMap(acquireOutboxWorker(definition, effects.actions, options.shutdownGraceMillis), (releaseWorker) => {
        const shutdown = Effect.all([host.close, releaseWorker], { concurrency: "unbounded", discard: true })
        // Finalizers run in reverse order. The shutdown is added last and therefore runs first, so that no new turn
        // starts once the scope begins to close.
        return Effect.ensuring(restore(Scope.provide(host.open, hostScope)), addShutdown(hostScope, shutdown))
      })
    )
    return host
  }
)

/** Makes this process a guest of a definition's servers until the scope closes. */
export const startGuest = Effect.fnUntraced(function*(behaviour: Behaviour, options: HostOptions) {
  const { hosted, name } = behaviour.definition
  if (!hosted) return yield* invalidOption(name, "hosted", "must be true in the definition to use layerInline")
  const tenant = yield* CurrentTenant
  yield* registerDefinition(behaviour.definition, tenant)
  yield* registerBehaviour(behaviour, tenant)
  if (yield* RegisteredBehaviours.addIfDryRun(tenant, name, { behaviour, consumes: false })) return
  const context = guardContext(yield* Effect.context<never>())
  const activations = new ActivationTable({ tenant, behaviour, effects: NO_SIDE_EFFECTS, options, context })
  yield* withTenantScope(tenant, limitCache(options.maxCacheBytes))
  const dispatcher: CallDispatcher = {
    role: "guest",
    definition: behaviour.definition,
    owns: () => false,
    mayRunInline: () => options.consumeK === 1,
    send: activations.sendCall
  }
  const open = Effect.sync(() => [addDispatcher(tenant, name, dispatcher), leaveRetentionToHosts(tenant, name)])
  const close = (registrations: ReadonlyArray<() => void>) => {
    for (const unregister of registrations) unregister()
    return activations.close("the guest's scope closed")
  }
  yield* withTenantScope(tenant, Effect.acquireRelease(open, close))
})
