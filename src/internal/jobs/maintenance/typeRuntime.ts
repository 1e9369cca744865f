/**
 * The in-process state of one job type in one tenant layer: the shared watches, the claim reservations, the claim
 * spread and the background fibers.
 *
 * Owner: the tenant layer, in whose scope the fibers run. The runtime is created on first use.
 *
 * 1. Each job type has one runtime, however many definitions and workers exist and however often their layers are
 *    built. Retained resources therefore do not grow with those numbers.
 * 2. The maintenance loop uses the options of one model, the active model. This is the model of the most recently
 *    started worker that is still running. Without a worker, it is the model of the definition that last claimed jobs,
 *    or else of the first definition that was used.
 * 3. The runtime is reference-counted. It is disposed when it has no users and its maintenance loop is not needed.
 */
import * as Effect from "effect/Effect"
import type * as Fiber from "effect/Fiber"
import * as Latch from "effect/Latch"
import type * as Scope from "effect/Scope"
import type { Tenant } from "../../../Tenant.ts"
import type * as Tuple from "../../../Tuple.ts"
import { formatElement } from "../../diagnostics/formatElement.ts"
import { backgroundLoop } from "../../runtime/backgroundLoop.ts"
import { logWarning } from "../../telemetry/logging.ts"
import { CurrentTenant, type TenantRuntime } from "../../tenant/service.ts"
import { SharedWatch } from "../../transaction/sharedWatch.ts"
import { damagedRowError } from "../definition/errors.ts"
import type { JobKeys } from "../definition/layout.ts"
import { elementToMapKey, getJobKeys, type JobTypeModel } from "../definition/model.ts"

/** Maximum number of due jobs over which conflicting processes spread their claims. */
const MAX_CLAIM_SPREAD = 64

/**
 * Maximum number of unreadable jobs to log. Beyond this number, the jobs almost certainly share one cause, and further
 * log lines add nothing.
 */
const MAX_UNREADABLE_WARNINGS = 1_000

const MAINTENANCE_FIBER = "maintenance loop"

export class JobTypeRuntime {
  readonly tenant: TenantRuntime
  readonly type: Tuple.Element
  readonly keys: JobKeys
  readonly pendingWatch: SharedWatch
  readonly changedWatch: SharedWatch
  readonly revokedWatch: SharedWatch
  /** All shared watches of the type. They are stopped when the runtime is disposed. */
  readonly watches: Array<SharedWatch>
  /**
   * The keys of the queue entries that transactions in this process are about to claim. Other fibers skip these
   * entries.
   */
  readonly reservations = new Set<string>()
  /**
   * Upper bound of the random number of due jobs that a claim bypasses, so that processes choose different jobs. The
   * bound doubles after a claim conflicts, and halves after a claim commits without a conflict.
   */
  claimSpread = 0
  readonly #warnedIds = new Set<string>()
  readonly #fibers = new Map<string, Fiber.Fiber<unknown, unknown>>()
  /** The running workers, in start order. Several can share a model. */
  readonly #workers: Array<{ readonly model: JobTypeModel }> = []
  /** Number of users, not counting the maintenance loop (invariant 3). */
  #refCount = 0
  #totalAcquires = 0
  /** Opened and replaced when the last user releases the runtime. */
  #unusedLatch = Latch.makeUnsafe(false)
  /** Opened and replaced when the active model changes. */
  #modelChangedLatch = Latch.makeUnsafe(false)
  /** The active model while no worker is running. */
  #defaultModel: JobTypeModel

  constructor(tenant: TenantRuntime, model: JobTypeModel) {
    this.tenant = tenant
    this.type = model.type
    this.#defaultModel = model
    this.keys = getJobKeys(tenant.prefix, model.type)
    this.pendingWatch = new SharedWatch(tenant, tenant.scope, this.keys.pendingWatchKey)
    this.changedWatch = new SharedWatch(tenant, tenant.scope, this.keys.changedWatchKey)
    this.revokedWatch = new SharedWatch(tenant, tenant.scope, this.keys.revokedWatchKey)
    this.watches = [this.pendingWatch, this.changedWatch, this.revokedWatch]
  }

  /** Whether the runtime has a user other than the maintenance loop (invariant 3). */
  get isUsed(): boolean {
    return this.#refCount > 0
  }

  /**
   * Returns a function that reports whether the runtime has been unused ever since this call. The maintenance loop
   * checks this before it stops, because a brief user may have claimed a job that the loop's read did not see.
   */
  trackUsage(): () => boolean {
    const acquires = this.isUsed ? -1 : this.#totalAcquires
    return () => this.#totalAcquires === acquires
  }

  /** Completes when the runtime has no users. */
  get awaitUnused(): Effect.Effect<void> {
    return Effect.suspend(() => this.isUsed ? this.#unusedLatch.await : Effect.void)
  }

  /** Adds a user. Each call must be paired with `release`. */
  acquire(): void {
    this.#refCount++
    this.#totalAcquires++
  }

  release(): void {
    this.#refCount--
    if (this.#refCount > 0) return
    this.#unusedLatch.openUnsafe()
    this.#unusedLatch = Latch.makeUnsafe(false)
    if (!this.#fibers.has(MAINTENANCE_FIBER)) this.#dispose()
  }

  /** The model whose options the maintenance loop uses (invariant 2). */
  get activeModel(): JobTypeModel {
    return this.#workers.at(-1)?.model ?? this.#defaultModel
  }

  /** Records the definition that last claimed jobs (invariant 2). */
  setDefaultModel(model: JobTypeModel): void {
    this.#updateActiveModel(() => {
      this.#defaultModel = model
    })
  }

  /** Registers a running worker until the scope closes (invariant 2). */
  registerWorker(model: JobTypeModel): Effect.Effect<void, never, Scope.Scope> {
    const worker = { model }
    return Effect.acquireRelease(
      Effect.sync(() => this.#updateActiveModel(() => void this.#workers.push(worker))),
      () =>
        Effect.sync(() => this.#updateActiveModel(() => void this.#workers.splice(this.#workers.indexOf(worker), 1)))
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

  /** Widens the claim spread after a claim conflicted. */
  recordConflict(): void {
    this.claimSpread = Math.min(MAX_CLAIM_SPREAD, Math.max(2, this.claimSpread * 2))
  }

  /** Narrows the claim spread after a claim committed without a conflict. */
  recordUncontendedClaim(): void {
    this.claimSpread = Math.floor(this.claimSpread / 2)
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

  /** Repeats `step` in the maintenance loop, unless that loop is already running. */
  forkMaintenance(step: Effect.Effect<void, unknown>): Effect.Effect<void> {
    return this.forkOnce(MAINTENANCE_FIBER, step)
  }

  /** Disposes of the runtime unless it has gained a user. The maintenance loop runs this when it has no work left. */
  get disposeIfUnused(): Effect.Effect<void> {
    return Effect.sync(() => {
      if (!this.isUsed) this.#dispose()
    })
  }

  /** Unregisters the runtime and stops its fibers and watches (invariant 3). */
  #dispose(): void {
    const byType = runtimes.get(this.tenant)
    const mapKey = elementToMapKey(this.type)
    if (byType?.get(mapKey) === this) byType.delete(mapKey)
    for (const fiber of this.#fibers.values()) fiber.interruptUnsafe()
    for (const watch of this.watches) watch.stop()
  }

  /** Repeats `step` in the tenant's scope unless the named loop is already running. Calls `onExit` when it ends. */
  forkOnce(name: string, step: Effect.Effect<unknown, unknown>, onExit?: () => void): Effect.Effect<void> {
    return Effect.suspend(() => {
      if (this.#fibers.has(name)) return Effect.void
      const loopName = `jobs of type ${formatElement(this.type)}: the ${name}`
      const forked = Effect.forkIn(backgroundLoop({ component: "jobs", name: loopName }, step), this.tenant.scope)
      return Effect.map(forked, (fiber) => {
        this.#fibers.set(name, fiber)
        // An observer also fires if the scope closes before the fiber has started.
        fiber.addObserver(() => {
          this.#fibers.delete(name)
          onExit?.()
        })
      })
    })
  }
}

const runtimes = new WeakMap<TenantRuntime, Map<string, JobTypeRuntime>>()

/** Returns a type's runtime in the current tenant, creating it on first use. */
export const getTypeRuntime = (model: JobTypeModel): Effect.Effect<JobTypeRuntime, never, Tenant> =>
  Effect.flatMap(CurrentTenant, (tenant) => {
    let byType = runtimes.get(tenant)
    if (byType === undefined) {
      byType = new Map()
      runtimes.set(tenant, byType)
    }
    const mapKey = elementToMapKey(model.type)
    let runtime = byType.get(mapKey)
    if (runtime === undefined) {
      runtime = new JobTypeRuntime(tenant, model)
      byType.set(mapKey, runtime)
    }
    return Effect.succeed(runtime)
  })

/**
 * Returns a type's runtime in the current tenant, and registers the caller as a user until the scope closes (invariant
 * 3).
 */
export const acquireTypeRuntime = (model: JobTypeModel): Effect.Effect<JobTypeRuntime, never, Tenant | Scope.Scope> =>
  Effect.acquireRelease(
    Effect.tap(getTypeRuntime(model), (runtime) => Effect.sync(() => runtime.acquire())),
    (runtime) => Effect.sync(() => runtime.release())
  )
