/**
 * What the fibers of one process share about the jobs of one type in one tenant layer: the bells, which candidates
 * somebody here is about to take, how far apart to look for them, and the background fibers.
 *
 * Owner: the tenant layer, whose scope its fibers live in; made at the first use, and released when nobody uses it.
 *
 * 1. There is one hub a type, whatever number of definitions, of workers with options of their own, and of their builds
 *    there are: what these leave behind does not grow with their number.
 * 2. The monitor can follow the options of one definition: those of the worker that was opened last of those that are
 *    open; without one, those of the definition that took jobs last; without one, those of the first that was used.
 */
import * as Effect from "effect/Effect"
import type * as Fiber from "effect/Fiber"
import * as Latch from "effect/Latch"
import type * as Scope from "effect/Scope"
import type { Tenant } from "../../../Tenant.ts"
import type * as Tuple from "../../../Tuple.ts"
import { keepRunning } from "../../runtime/backgroundLoop.ts"
import { logWarning } from "../../telemetry/logging.ts"
import { CurrentTenant, type TenantRuntime } from "../../tenant/service.ts"
import { SharedWatch } from "../../transaction/sharedWatch.ts"
import { render, damagedRowError } from "../definition/errors.ts"
import type { JobKeys } from "../definition/layout.ts"
import { elementToMapKey, type JobTypeModel, getJobKeys } from "../definition/model.ts"

/** Processes that meet at the head of the queue spread over so many due jobs at the most. */
const MAX_CLAIM_SPREAD = 64

/** So many unreadable jobs are told of: more are one fault, and need no line each. */
const MAX_UNREADABLE_WARNINGS = 1_000

const MAINTENANCE_FIBER = "maintenance loop"

export class JobTypeRuntime {
  readonly tenant: TenantRuntime
  readonly type: Tuple.Element
  readonly keys: JobKeys
  readonly pendingWatch: SharedWatch
  readonly changedWatch: SharedWatch
  readonly revokedWatch: SharedWatch
  /** All bells of the type: they rest when nobody uses the hub. */
  readonly watches: Array<SharedWatch>
  /** Pending keys that a transaction of this process is about to take: others here leave them alone. */
  readonly reservations = new Set<string>()
  /** Among so many jobs beyond the first a candidate is chosen: grows with conflicts, shrinks without them. */
  claimSpread = 0
  readonly #warnedIds = new Set<string>()
  readonly #fibers = new Map<string, Fiber.Fiber<unknown, unknown>>()
  /** The open workers, as they were opened: several can have one model. */
  readonly #workers: Array<{ readonly model: JobTypeModel }> = []
  /** So many use it, besides its monitor (3). */
  #refCount = 0
  #totalAcquires = 0
  /** Opened, and made anew, when nobody uses it any more. */
  #unusedLatch = Latch.makeUnsafe(false)
  /** Opened, and made anew, when another definition is followed. */
  #modelChangedLatch = Latch.makeUnsafe(false)
  /** What the monitor follows while no worker is open. */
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

  /** Whether somebody uses it besides its monitor (3). */
  get isUsed(): boolean {
    return this.#refCount > 0
  }

  /**
   * What a look from now on must not miss: the function that it returns tells whether nobody used it since. Who did may
   * have taken a job that the look did not see.
   */
  trackUsage(): () => boolean {
    const acquires = this.isUsed ? -1 : this.#totalAcquires
    return () => this.#totalAcquires === acquires
  }

  /** Ends when nobody uses it. */
  get awaitUnused(): Effect.Effect<void> {
    return Effect.suspend(() => this.isUsed ? this.#unusedLatch.await : Effect.void)
  }

  /** Somebody uses it, until `left`. */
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

  /** Whose options the monitor follows (2). */
  get activeModel(): JobTypeModel {
    return this.#workers.at(-1)?.model ?? this.#defaultModel
  }

  /** Somebody takes jobs by this definition (2). */
  setDefaultModel(model: JobTypeModel): void {
    this.#updateActiveModel(() => {
      this.#defaultModel = model
    })
  }

  /** A worker is open from here to the end of the scope (2). */
  registerWorker(model: JobTypeModel): Effect.Effect<void, never, Scope.Scope> {
    const worker = { model }
    return Effect.acquireRelease(
      Effect.sync(() => this.#updateActiveModel(() => void this.#workers.push(worker))),
      () => Effect.sync(() => this.#updateActiveModel(() => void this.#workers.splice(this.#workers.indexOf(worker), 1)))
    )
  }

  /** Ends when another definition is followed: it may not wait for what this one waits for. */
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

  /** Somebody else took a job that this process wanted. */
  recordConflict(): void {
    this.claimSpread = Math.min(MAX_CLAIM_SPREAD, Math.max(2, this.claimSpread * 2))
  }

  /** Jobs were taken at the first try. */
  recordUncontendedClaim(): void {
    this.claimSpread = Math.floor(this.claimSpread / 2)
  }

  /** Says once of a job that its row cannot be read and is passed over, or what else cannot be read of it. */
  warnUnreadable(id: Tuple.Element, message = damagedRowError(this.type, id).message): Effect.Effect<void> {
    return Effect.suspend(() => {
      const mapKey = elementToMapKey(id)
      if (this.#warnedIds.has(mapKey) || this.#warnedIds.size >= MAX_UNREADABLE_WARNINGS) return Effect.void
      this.#warnedIds.add(mapKey)
      return logWarning(message)
    })
  }

  /** Starts the monitor, unless it runs. */
  forkMaintenance(loop: Effect.Effect<void>): Effect.Effect<void> {
    return this.forkOnce(MAINTENANCE_FIBER, loop)
  }

  /** The monitor is not needed any more: with it all of the hub ends, unless somebody has come to use it. */
  get disposeIfUnused(): Effect.Effect<void> {
    return Effect.sync(() => {
      if (!this.isUsed) this.#dispose()
    })
  }

  /** Nothing of it goes on (3). */
  #dispose(): void {
    const byType = runtimes.get(this.tenant)
    const mapKey = elementToMapKey(this.type)
    if (byType?.get(mapKey) === this) byType.delete(mapKey)
    for (const fiber of this.#fibers.values()) fiber.interruptUnsafe()
    for (const watch of this.watches) watch.stop()
  }

  /** Starts a fiber of this name in the tenant's scope, unless it runs already; `ended` is told of its end. */
  forkOnce(name: string, effect: Effect.Effect<unknown>, onExit?: () => void): Effect.Effect<void> {
    return Effect.suspend(() => {
      if (this.#fibers.has(name)) return Effect.void
      const loopName = `jobs of type ${render(this.type)}: the ${name}`
      const forked = Effect.forkIn(Effect.interruptible(keepRunning("jobs", loopName, effect)), this.tenant.scope)
      return Effect.map(forked, (fiber) => {
        this.#fibers.set(name, fiber)
        // also when the scope ends before the fiber has taken its first step
        fiber.addObserver(() => {
          this.#fibers.delete(name)
          onExit?.()
        })
      })
    })
  }
}

const runtimes = new WeakMap<TenantRuntime, Map<string, JobTypeRuntime>>()

/** The hub of a type in the tenant at hand. */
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

/** The hub of a type in the tenant at hand, which is used from here to the end of the scope (3). */
export const acquireTypeRuntime = (model: JobTypeModel): Effect.Effect<JobTypeRuntime, never, Tenant | Scope.Scope> =>
  Effect.acquireRelease(
    Effect.tap(getTypeRuntime(model), (runtime) => Effect.sync(() => runtime.acquire())),
    (runtime) => Effect.sync(() => runtime.release())
  )
