/**
 * Runs the two loops without which a definition's event logs would grow forever. _Retention_ deletes expired events.
 * The _cleaner_ deletes the events of killed servers, which the kill itself only hides. `removal.ts` has their
 * transactions.
 *
 * A process that only emits events runs the loops too, if the events expire, because no host may be running. With the
 * definition's `layerInline`, it leaves them to the hosts.
 *
 * Owner: the hosts, started servers and projections of the definition share one instance per tenant layer. An instance
 * that an emitted event has started lasts until the layer closes.
 *
 * 1. The loops wait for a watch key or for the time at which the oldest event expires. They do not poll.
 * 2. Every process may run them. A process that keeps conflicting with another one backs off, and leaves the work to
 *    it.
 * 3. A process that kills a server runs the cleaner itself, because it may have no definition and no host may be running.
 */
import * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import type * as Scope from "effect/Scope"
import type { BackendError } from "../../../../BackendError.ts"
import { retryIdempotent } from "../../../backend/shared/retries.ts"
import { retryUntilSuccess } from "../../../base/background/backgroundLoop.ts"
import { memoizeAcrossCopies } from "../../../base/platform/acrossCopies.ts"
import { recordMetric, startCounters } from "../../../base/telemetry/defects.ts"
import { ensureRemovalGauge } from "../../../store/monitoring/removalGauge.ts"
import { addIdleCheck } from "../../../store/tenant/idleChecks.ts"
import { CurrentTenantStarter, withTenantScope } from "../../../store/tenant/lifetime.ts"
import type { TenantRuntime } from "../../../store/tenant/service.ts"
import { acquireShared } from "../../../store/tenant/sharedResources.ts"
import { makeRunBatch, type RunBatch, startSweeper } from "../../../store/tenant/sweeper.ts"
import type { Attempt, Keyspace } from "../../../store/transaction/attempt/attempt.ts"
import { runTransaction } from "../../../store/transaction/retries/retryLoop.ts"
import type { WatchLoop } from "../../../store/watches/watchLoop.ts"
import type { Definition } from "../../definition/model/model.ts"
import { type DefinitionEventKeys, Floors, getEventKeys } from "./layout.ts"
import { getEventMetrics } from "./metrics.ts"
import { serverRemovals } from "./nextRemovals.ts"
import { cleanKilledLogs, findTrimmable, trimExpired } from "./removal.ts"

/** An event is cheap to delete, so this many take about as long as a batch of other cleanup. */
const BATCH_EVENTS = 500

/** The minimum time between two runs of retention, so that a steady stream of events is deleted in batches. */
const trimIntervalMillis = (retentionMillis: number): number => Math.min(retentionMillis / 10, 1_000)

/** Runs one transaction of the cleaner, and returns whether it has finished. `loop` then waits for the next kill. */
const cleanBatch = Effect.fnUntraced(function*(batch: RunBatch, keys: DefinitionEventKeys, loop?: WatchLoop) {
  const { isDone, removed } = yield* batch((tx, limit) =>
    Effect.mapEager(cleanKilledLogs(tx, keys, limit), (result) => {
      if (result.isDone) loop?.watch(tx, keys.killWatch)
      return result
    })
  )
  yield* recordMetric(getEventMetrics(keys.name).removedByKill, removed)
  return isDone
})

/**
 * Runs one transaction of retention, and returns the time of the next. That is `Infinity` if `loop` must instead wait
 * for a new event, or for a projection to consume the expired ones.
 */
const deleteExpiredBatch = Effect.fnUntraced(
  function*(batch: RunBatch, keys: DefinitionEventKeys, retentionMillis: number, loop: WatchLoop) {
    const { next, removed } = yield* batch((tx, limit) =>
      Effect.mapEager(trimExpired(tx, keys, retentionMillis, limit), (result) => {
        const { next } = result
        if (typeof next === "string") loop.watch(tx, next === "append" ? keys.appendWatch : keys.progressWatch)
        return result
      })
    )
    yield* recordMetric(getEventMetrics(keys.name).removedByRetention, removed)
    return typeof next === "number" ? next : Infinity
  }
)

/** Describes the events that are due to be deleted, for a test that waits until everything is idle. */
const describeDueWork = Effect.fnUntraced(function*(tx: Attempt, keys: DefinitionEventKeys, retentionMillis: number) {
  const hasKilledLogs = yield* Floors.of(keys).has(tx, [], "snapshot")
  const expired = (yield* findTrimmable(tx, keys, retentionMillis + trimIntervalMillis(retentionMillis))).rows
  return [
    ...hasKilledLogs ? [`${keys.name}: the events of killed servers are being deleted`] : [],
    ...expired.length > 0 ? [`${keys.name}: expired events are being deleted`] : []
  ]
})

const cleanerOptions = (name: string) =>
  ({ component: "events", name: `${name}: the deletion of killed servers' events` }) as const

/** Runs retention and the cleaner for a definition until the scope closes. Does nothing if it has no events. */
export const startEventMaintenance = (
  tenant: TenantRuntime,
  { events, name }: Definition
): Effect.Effect<void, never, Scope.Scope> => {
  if (events === undefined) return Effect.void
  const keys = getEventKeys(tenant.prefix, name)
  const start = Effect.gen(function*() {
    yield* startCounters(getEventMetrics(name))
    yield* addIdleCheck(tenant, runTransaction(tenant, (tx) => describeDueWork(tx, keys, events.retentionMillis)))
    yield* startSweeper(tenant, {
      ...cleanerOptions(name),
      batchSize: BATCH_EVENTS,
      // A pass returns the time of the next one.
      pass: (batch, loop) => Effect.map(cleanBatch(batch, keys, loop), (isDone) => isDone ? Infinity : -Infinity)
    })
    if (events.retentionMillis === Infinity) return
    ensureRemovalGauge(tenant, serverRemovals)
    yield* startSweeper(tenant, {
      component: "events",
      name: `${name}: the retention of events`,
      batchSize: BATCH_EVENTS,
      minDelayMillis: trimIntervalMillis(events.retentionMillis),
      pass: (batch, loop) => deleteExpiredBatch(batch, keys, events.retentionMillis, loop)
    })
  })
  return acquireShared(tenant, events, withTenantScope(tenant, start))
}

/** The number of `layerInline` layers (_guests_) that a tenant layer has, by the name of their definition. */
const guestCounts = memoizeAcrossCopies("guestCounts", (_services: Keyspace["services"]) => new Map<string, number>())

/** Keeps `ensureRetention` from starting the loops in this tenant layer, until the returned function is called. */
export const leaveRetentionToHosts = ({ services }: Keyspace, name: string): () => void => {
  const counts = guestCounts(services)
  counts.set(name, (counts.get(name) ?? 0) + 1)
  return () => {
    const remaining = counts.get(name)! - 1
    if (remaining === 0) counts.delete(name)
    else counts.set(name, remaining)
  }
}

/** Starts the background work in a tenant layer that emits an event, because no other process may be there to delete it. */
export const ensureRetention = ({ services }: Keyspace, definition: Definition): void => {
  if (definition.events!.retentionMillis === Infinity || guestCounts(services).has(definition.name)) return
  const startTask = Context.get(services, CurrentTenantStarter)
  startTask?.(definition.events!, (tenant) => startEventMaintenance(tenant, definition))
}

/** Deletes the events of a definition's killed servers. */
export const cleanKilledEvents = (tenant: TenantRuntime, name: string): Effect.Effect<unknown, BackendError> =>
  Effect.repeat(
    retryIdempotent(cleanBatch(makeRunBatch(tenant, { batchSize: BATCH_EVENTS }), getEventKeys(tenant.prefix, name))),
    { until: (isDone) => isDone }
  )

/** Runs `cleanKilledEvents` in the background. */
export const requestEventCleanup = (tenant: TenantRuntime, name: string): void =>
  tenant.tasks.requestUnsafe(
    `event cleanup ${name}`,
    retryUntilSuccess(cleanerOptions(name), cleanKilledEvents(tenant, name)),
    tenant.context
  )
