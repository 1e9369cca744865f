/**
 * What the workers, schedules and subscriptions of one job type share in a tenant layer: one set of watches, the
 * history of their claims, and one maintenance loop, which expires leases and removes old jobs. The workers, schedules
 * and subscriptions are the runtime's _users_. A _model_ is the validated options of one `Jobs.make`, and a type can
 * have several.
 *
 * Owner: the users of the runtime and its maintenance loop. No fiber outlives the tenant layer.
 *
 * 1. Each job type has one runtime, however many definitions and workers exist and however often their layers are
 *    built. Retained resources therefore do not grow with those numbers.
 * 2. The maintenance loop uses the options of one model, the active model. This is the model of the most recently
 *    started worker that is still running. Without a worker, it is the model of the definition that last claimed jobs,
 *    or else of the first definition that was used.
 * 3. The runtime is reference-counted. It is disposed when it has no users and its maintenance loop is not needed.
 */
import * as Effect from "effect/Effect"
import * as Latch from "effect/Latch"
import type * as Scope from "effect/Scope"
import type * as Tuple from "../../../Tuple.ts"
import { WaitGroup } from "../../base/runtime/waitGroup.ts"
import { startCounters } from "../../base/telemetry/defects.ts"
import { logWarning } from "../../base/telemetry/logging.ts"
import { forkTenantScope } from "../../store/tenant/lifetime.ts"
import { CurrentTenant, type TenantRuntime } from "../../store/tenant/service.ts"
import { acquireShared } from "../../store/tenant/sharedResources.ts"
import { SharedWatch } from "../../store/watches/sharedWatch.ts"
import { damagedRowError } from "../definition/errors.ts"
import { type JobKeys, SchedulesWatch } from "../definition/layout.ts"
import { elementToMapKey, getJobKeys, type JobTypeModel } from "../definition/model.ts"
import { getJobMetrics } from "../storage/metrics.ts"
import { ClaimHistory } from "./claimHistory.ts"

/**
 * Maximum number of unreadable jobs to log. Beyond this number, the jobs almost certainly share one cause, and further
 * log lines add nothing.
 */
const MAX_UNREADABLE_WARNINGS = 1_000

export class JobTypeRuntime {
  readonly tenant: TenantRuntime
  readonly type: Tuple.Element
  readonly keys: JobKeys
  /**
   * The watches wake their waiters when, in any process, a job becomes claimable (`pending`), a job's state or data
   * changes (`changed`), a lease is revoked (`revoked`), or a cron schedule is changed (`schedules`).
   */
  readonly pendingWatch: SharedWatch
  readonly changedWatch: SharedWatch
  readonly revokedWatch: SharedWatch
  readonly schedulesWatch: SharedWatch
  readonly claims = new ClaimHistory()
  readonly #warnedIds = new Set<string>()
  /** The running workers, in start order. Several can share a model. */
  readonly #workers: Array<{ readonly model: JobTypeModel }> = []
  /** The users, not counting the maintenance loop. */
  readonly #users = new WaitGroup()
  #totalAcquires = 0
  /** Opened and replaced when the active model changes. */
  #modelChangedLatch = Latch.makeUnsafe(false)
  /** The active model while no worker is running. */
  #defaultModel: JobTypeModel

  /** `scope` owns the watches. It closes with the runtime or with the tenant layer. */
  constructor(tenant: TenantRuntime, scope: Scope.Scope, model: JobTypeModel) {
    this.tenant = tenant
    this.type = model.type
    this.#defaultModel = model
    this.keys = getJobKeys(tenant.prefix, model.type)
    this.pendingWatch = new SharedWatch(tenant, scope, this.keys.pendingWatchKey)
    this.changedWatch = new SharedWatch(tenant, scope, this.keys.changedWatchKey, this.keys.watchedCounters)
    this.revokedWatch = new SharedWatch(tenant, scope, this.keys.revokedWatchKey)
    this.schedulesWatch = new SharedWatch(tenant, scope, SchedulesWatch.prefixOf(this.keys))
  }

  /** Whether the runtime has a user other than the maintenance loop. */
  get isUsed(): boolean {
    return !this.#users.isIdle
  }

  /**
   * Returns a function that reports whether the runtime has been unused ever since this call. The maintenance loop
   * checks this before it stops, because a brief user may have claimed a job that the loop's read did not see.
   */
  trackUsage(): () => boolean {
    const acquires = this.isUsed ? -1 : this.#totalAcquires
    return () => this.#totalAcquires === acquires
  }

  /** Completes when the last user has left. Never completes if the runtime is already unused. */
  readonly awaitLastUserGone: Effect.Effect<void> = Effect.suspend(() => this.isUsed ? this.#users.idle : Effect.never)

  /** Adds a user until the scope closes. */
  readonly acquire: Effect.Effect<void, never, Scope.Scope> = Effect.acquireRelease(
    Effect.sync(() => {
      this.#totalAcquires++
      this.#users.enter()
    }),
    () => Effect.sync(() => this.#users.leave())
  )

  /** The model whose options the maintenance loop uses. */
  get activeModel(): JobTypeModel {
    return this.#workers.at(-1)?.model ?? this.#defaultModel
  }

  /** Records the definition that last claimed jobs. */
  setDefaultModel(model: JobTypeModel): void {
    this.#updateActiveModel(() => {
      this.#defaultModel = model
    })
  }

  /** Registers a running worker until the scope closes. */
  registerWorker(model: JobTypeModel): Effect.Effect<void, never, Scope.Scope> {
    const worker = { model }
    return Effect.acquireRelease(
      Effect.sync(() =>
        this.#updateActiveModel(() => {
          this.#workers.push(worker)
        })
      ),
      () =>
        Effect.sync(() =>
          this.#updateActiveModel(() => {
            this.#workers.splice(this.#workers.indexOf(worker), 1)
          })
        )
    )
  }

  /** Completes when `model` is no longer the active model. The new model may have different deadlines. */
  awaitModelChange(model: JobTypeModel): Effect.Effect<void> {
    return Effect.suspend(() => this.activeModel === model ? this.#modelChangedLatch.await : Effect.void)
  }

  #updateActiveModel(change: () => void): void {
    const before = this.activeModel
    change()
    if (this.activeModel === before) return
    this.#modelChangedLatch.openUnsafe()
    this.#modelChangedLatch = Latch.makeUnsafe(false)
  }

  /** Logs a warning that a job's row or data cannot be decoded. Each job is reported only once. */
  warnUnreadable(id: Tuple.Element, message = damagedRowError(this.type, id).message): Effect.Effect<void> {
    return Effect.suspend(() => {
      const mapKey = elementToMapKey(id)
      if (this.#warnedIds.has(mapKey) || this.#warnedIds.size >= MAX_UNREADABLE_WARNINGS) return Effect.void
      this.#warnedIds.add(mapKey)
      return logWarning(message)
    })
  }
}

/** Retains a type's runtime until the scope closes, creating it if necessary. */
export const retainTypeRuntime = (
  tenant: TenantRuntime,
  model: JobTypeModel
): Effect.Effect<JobTypeRuntime, never, Scope.Scope> =>
  acquireShared(
    tenant,
    `job type ${elementToMapKey(model.type)}`,
    Effect.flatMap(forkTenantScope(tenant), (scope) => {
      const runtime = new JobTypeRuntime(tenant, scope, model)
      return Effect.as(tenant.gate.listen(() => runtime.pendingWatch.wakeAll()), runtime)
    })
  )

/** Returns a type's runtime in the current tenant, and registers the caller as a user until the scope closes. */
export const acquireTypeRuntime = Effect.fnUntraced(function*(model: JobTypeModel) {
  const runtime = yield* retainTypeRuntime(yield* CurrentTenant, model)
  yield* startCounters(getJobMetrics(model.type))
  return yield* Effect.as(runtime.acquire, runtime)
}, Effect.uninterruptible)
