/**
 * Implements a definition's `start` and `layer`, which run one server in this process. The start commits the server's
 * initial state, starts its background work, forks the consumer of its queue, and returns its handle.
 *
 * The server stops when its scope or its tenant layer closes. After that no message is taken, and all calls on the
 * handle complete or fail.
 */
import * as Effect from "effect/Effect"
import * as Scope from "effect/Scope"
import { logWarning } from "../../base/telemetry/logging.ts"
import { ensureJobRetention } from "../../jobs/maintenance/retention.ts"
import { ensureRemovalGauge } from "../../store/monitoring/removalGauge.ts"
import { addIdleCheck } from "../../store/tenant/idleChecks.ts"
import { addShutdown, withTenantScope } from "../../store/tenant/lifetime.ts"
import { CurrentTenant } from "../../store/tenant/service.ts"
import { makeServerKeys } from "../core/client/client.ts"
import { checkStartedServer, dueOfStartedServer } from "../core/consumer/pendingWork.ts"
import { acquireQueueSampler } from "../core/consumer/queueSampler.ts"
import { shutDown } from "../core/consumer/shutdown.ts"
import { commitStart, registerDefinition, restoreServer, runConsumer } from "../core/consumer/start.ts"
import { isEnded, make, stop } from "../core/instance/instance.ts"
import { StateCache } from "../core/instance/stateCache.ts"
import type { Behaviour, Options, SideEffectHandlers } from "../definition/model/model.ts"
import { RegisteredBehaviours, RegisteredOutboxes } from "../definition/model/registries.ts"
import { startEventMaintenance } from "../features/events/maintenance.ts"
import { serverRemovals } from "../features/events/nextRemovals.ts"
import { acquireOutboxWorker } from "../features/outbox/worker.ts"
import { startExpiry } from "../storage/expiry/expiry.ts"
import type { ServerKeys } from "../storage/layout/layout.ts"
import { makeHandle } from "./handle.ts"

/** Starts a server in the current scope and returns its handle. */
export const start = Effect.fnUntraced(function*(behaviour: Behaviour, effects: SideEffectHandlers, options: Options) {
  const tenant = yield* CurrentTenant
  const { definition } = behaviour
  const defaultKeys = yield* makeServerKeys(definition, tenant, options.tuid)
  yield* registerDefinition(definition, tenant)
  const context = yield* Effect.context<never>()
  const resets = options.reset ? defaultKeys.prefixString : undefined
  const registration = { behaviour, consumes: options.consume, resets }
  // A deployment check builds the application's layers only to learn what they would run.
  if (yield* RegisteredBehaviours.addIfDryRun(tenant, definition.name, registration)) {
    if (options.consume) yield* RegisteredOutboxes.addIfDryRun(tenant, definition.name, definition)
    const stopped = make({ definition, behaviour, effects, options, tenant, keys: defaultKeys, context })
    yield* shutDown(stopped, "a deployment check runs no server")
    return makeHandle(stopped)
  }

  const keys: ServerKeys = yield* commitStart(behaviour, options, tenant, defaultKeys)
  yield* tenant.gate.follow
  const scope = yield* Scope.fork(yield* Scope.Scope)
  const server = make({ definition, behaviour, effects, options, tenant, keys, context })
  // An idle handle would not notice that its tenant layer has gone, so its owner would never be told.
  const stopWithTenant = Effect.sync(() => stop(server, "the tenant layer or the store was closed"))
  yield* Scope.provide(withTenantScope(tenant, Effect.addFinalizer(() => stopWithTenant)), scope)
  const sampler = yield* Scope.provide(acquireQueueSampler(tenant), scope)

  const shutdown = shutDown(server, "the server's scope closed")
  const worker = options.consume
    ? acquireOutboxWorker(definition, effects.actions, options.shutdownGraceMillis)
    : Effect.succeed(Effect.void)
  // Stop the server and the outbox worker concurrently, so that they share one grace period.
  const stopWith = (releaseWorker: Effect.Effect<void>) =>
    addShutdown(scope, Effect.all([shutdown, releaseWorker], { concurrency: "unbounded", discard: true }))
  yield* Effect.uninterruptible(Effect.flatMap(worker, stopWith))

  if (!isEnded(server)) StateCache.of(tenant).hold(server.cache, { endsByItself: options.consume })
  yield* Scope.provide(tenant.recovery.addStep(restoreServer(server, options)), scope)
  yield* Scope.provide(addIdleCheck(tenant, checkStartedServer(server), dueOfStartedServer(server)), scope)
  if (definition.lockingTags.length > 0 && options.lockTimeoutMillis === Infinity) {
    yield* logWarning(
      `${server.name}: some messages lock, but lockTimeout is not set. If a process crashes while it holds the lock, ` +
        "the queue is blocked until an operator unlocks the server. Set lockTimeout"
    )
  }
  yield* startExpiry(tenant, definition)
  ensureJobRetention(tenant)
  ensureRemovalGauge(tenant, serverRemovals)
  yield* Scope.provide(startEventMaintenance(tenant, definition), scope)
  if (options.consume) yield* runConsumer(server, sampler)
  return makeHandle(server)
})
