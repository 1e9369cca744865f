/**
 * Removes the finished jobs of types that have no worker, such as a type that was renamed or deleted from the code.
 * Normally a type's workers remove its jobs after the _retention_, the time for which its definition keeps them.
 * Without a worker, they would stay forever.
 *
 * Workers therefore also write their retention to the store. A _sweeper_ is a background loop that passes over all
 * types, and applies that stored retention to those without a worker.
 *
 * Owner: the tenant layer, from its first worker, `accept`, host or started server. A layer that only adds jobs or runs
 * tools deletes nothing. A workflow engine owns a second sweeper, because the job of an execution expires with its rows.
 *
 * 1. Only the stored retention removes a job, and only a finished or cancelled one. A type that has stored none keeps its jobs.
 * 2. A worker stores its retention when it starts, and each pass in its process only raises the stored value to it. A
 *    process of the earlier version therefore cannot undo a deployment that has raised the retention.
 * 3. A type is left to its workers while any is registered. An earlier version that restarts during a deployment can
 *    have stored a shorter retention than theirs, which they have not raised yet.
 */
import * as Clock from "effect/Clock"
import * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import { memoize } from "effect/Function"
import type * as Scope from "effect/Scope"
import type { BackendError } from "../../../BackendError.ts"
import type * as Tuple from "../../../Tuple.ts"
import * as Ranges from "../../base/encoding/tuple/ranges.ts"
import { memoizeAcrossCopies } from "../../base/platform/acrossCopies.ts"
import { addScoped } from "../../base/runtime/addScoped.ts"
import { allReads } from "../../base/runtime/eager.ts"
import type { Concern } from "../../base/time/testTime.ts"
import { ensureRemovalGauge } from "../../store/monitoring/removalGauge.ts"
import { hasLostRoles, readRegistered } from "../../store/processes/processRecord.ts"
import { addIdleCheck, type DueCheck } from "../../store/tenant/idleChecks.ts"
import { CurrentTenantStarter } from "../../store/tenant/lifetime.ts"
import type { TenantRuntime } from "../../store/tenant/service.ts"
import { startSweeper } from "../../store/tenant/sweeper.ts"
import type { Attempt } from "../../store/transaction/attempt/attempt.ts"
import { runTransaction } from "../../store/transaction/retries/retryLoop.ts"
import { JobType } from "../definition/layout.ts"
import { elementToMapKey, genericModel, getJobKeys, type JobTypeModel } from "../definition/model.ts"
import { labelsOfType } from "../definition/typeNames.ts"
import { extendRetention, readRetention } from "../storage/manifest.ts"
import { listTypes } from "../storage/typeFamilies.ts"
import { nextCancelledCleaning } from "./cancelledJobs.ts"
import { nextRemovalTime, removeExpired } from "./cleaner.ts"
import { jobRemovals } from "./nextRemovals.ts"

/** The shortest and the longest time between two passes. */
const MIN_DELAY_MILLIS = 60_000
const MAX_DELAY_MILLIS = 3_600_000

/** What differs between the sweeper of ordinary jobs and that of workflows. */
export interface RetentionSweeper {
  readonly name: string
  /** Shortens the times between passes to at most this. */
  readonly maxDelayMillis?: number
  readonly types: Effect.Effect<ReadonlyArray<Tuple.Element>, BackendError>
  /** Returns the options with which a type's finished jobs are removed. */
  readonly optionsOf: (
    type: Tuple.Element,
    storedMillis: number | undefined
  ) => Pick<JobTypeModel, "retentionMillis" | "onExpired">
}

/** The workers that run in a tenant layer. Several can share a model. */
const localWorkers = memoizeAcrossCopies(
  "localWorkers",
  (_tenant: TenantRuntime) => new Set<{ readonly model: JobTypeModel }>()
)

/** Selects the keys of the job types that have no worker in the tenant layer. */
const keysOfTypesWithoutWorker = (tenant: TenantRuntime): Concern => {
  const allTypes = JobType.prefix(tenant.prefix, [])
  const prefixOf = memoize((model: JobTypeModel) => getJobKeys(tenant.prefix, model.type).prefix)
  return (key) =>
    Ranges.inSubtree(key, allTypes) &&
    ![...localWorkers(tenant)].some(({ model }) => Ranges.inSubtree(key, prefixOf(model)))
}

/** Returns the map keys of the types for which a process has registered a worker, unless it has long been silent. */
const readWorkerTypes = Effect.fnUntraced(function*(tx: Attempt) {
  const types = new Set<string>()
  let from: Uint8Array | undefined
  do {
    const { layers, next } = yield* readRegistered(tx, from)
    const roles = layers.flatMap(({ record, roles }) => hasLostRoles(tx, record) ? [] : roles)
    for (const [kind, type] of roles) if (kind === "worker") types.add(elementToMapKey(type!))
    from = next
  } while (from !== undefined)
  return types
})

/** Returns the model with which a type's finished jobs are removed, and when the next one expires. */
const readNextRemoval = Effect.fnUntraced(function*(tx: Attempt, sweeper: RetentionSweeper, type: Tuple.Element) {
  const model = { ...genericModel(type), ...sweeper.optionsOf(type, yield* readRetention(tx, type)) }
  const keys = getJobKeys(tx.prefix, type)
  const times = yield* allReads([
    nextRemovalTime(tx, keys, model, "finished"),
    nextCancelledCleaning({ model, tx, keys })
  ])
  // The removal excludes the millisecond in which the retention ends.
  return { model, dueAt: 1 + Math.min(...times) }
})

/** Returns the time at which the next pass is needed. */
const runPass = Effect.fnUntraced(function*(tenant: TenantRuntime, sweeper: RetentionSweeper) {
  const local = Map.groupBy(localWorkers(tenant), ({ model }) => elementToMapKey(model.type))
  let workerTypes: ReadonlySet<string> | undefined
  let nextAt = Infinity
  for (const type of yield* sweeper.types) {
    const workers = local.get(elementToMapKey(type))
    if (workers !== undefined) {
      const millis = Math.max(...workers.map(({ model }) => model.retentionMillis))
      yield* runTransaction(tenant, (tx) => extendRetention(tx, type, millis))
      continue
    }
    const { dueAt, model } = yield* runTransaction(tenant, (tx) => readNextRemoval(tx, sweeper, type))
    if (dueAt === Infinity) continue
    workerTypes ??= yield* runTransaction(tenant, readWorkerTypes)
    const hasWorker = workerTypes.has(elementToMapKey(type))
    const now = yield* Clock.currentTimeMillis
    if (!hasWorker && dueAt <= now) yield* removeExpired(tenant, model)
    // Another process's worker needs no help, but it may crash, which no commit announces.
    nextAt = Math.min(nextAt, hasWorker ? Math.max(dueAt, now + MAX_DELAY_MILLIS) : dueAt)
  }
  return nextAt
})

/** A process that calls `Tenant.runUntilIdle` usually ends before the sweeper's first pass, so each call makes one. */
const passOncePerRunUntilIdle = (tenant: TenantRuntime, sweeper: RetentionSweeper): DueCheck => {
  const scopesWithPass = new WeakSet<Scope.Scope>()
  return Effect.fnUntraced(function*(callScope) {
    if (!scopesWithPass.has(callScope)) yield* runPass(tenant, sweeper)
    scopesWithPass.add(callScope)
    return Infinity
  })
}

/** Runs a sweeper until the scope closes. */
export const startRetentionSweeper = (
  tenant: TenantRuntime,
  sweeper: RetentionSweeper
): Effect.Effect<void, never, Scope.Scope> => {
  const { maxDelayMillis = MAX_DELAY_MILLIS, name } = sweeper
  const minDelayMillis = Math.min(MIN_DELAY_MILLIS, maxDelayMillis)
  ensureRemovalGauge(tenant, jobRemovals)
  const start = startSweeper(tenant, {
    component: "jobs",
    name,
    firstPollMillis: minDelayMillis,
    pollMillis: Math.min(MAX_DELAY_MILLIS, maxDelayMillis),
    concern: keysOfTypesWithoutWorker(tenant),
    // A job that cannot be removed stays due, and must not start the next pass at once.
    pass: Effect.fnUntraced(function*() {
      const dueAt = yield* runPass(tenant, sweeper)
      return Math.max(dueAt, (yield* Clock.currentTimeMillis) + minDelayMillis)
    })
  })
  return Effect.andThen(addIdleCheck(tenant, Effect.succeed([]), passOncePerRunUntilIdle(tenant, sweeper)), start)
}

const startForJobs = (tenant: TenantRuntime) =>
  startRetentionSweeper(tenant, {
    name: "the removal of expired jobs that have no worker",
    types: Effect.map(listTypes(tenant), (types) => types.filter((type) => labelsOfType(type).kind !== "workflow")),
    optionsOf: (_, retentionMillis = Infinity) => ({ retentionMillis })
  })

/**
 * Starts the tenant layer's sweeper for all types but those of workflows, unless it is already running. The starter's
 * first argument is the key by which it recognizes that.
 */
export const ensureJobRetention = ({ services }: TenantRuntime): void =>
  Context.get(services, CurrentTenantStarter)?.(startForJobs, startForJobs)

/** Like `ensureJobRetention`, for a worker. Until the scope closes, each pass stores the worker's retention (2). */
export const keepRetentionStored = (tenant: TenantRuntime, model: JobTypeModel) =>
  Effect.map(addScoped(localWorkers(tenant), { model }), () => ensureJobRetention(tenant))
