/**
 * Implements `Tenant.makeMap`, which runs an application's layer in every tenant directly below a path.
 *
 * An _entry_ is one build of that layer, for one key prefix. A tenant that is removed and created again has another
 * prefix, and therefore gets another entry. A _pass_ compares the entries with the store's directory.
 *
 * Owner: the scope of `makeMap`. Each entry is a fiber, which holds the layer until it is interrupted. When the scope closes,
 * the passes end, then the workers of all entries stop, and then all these fibers are interrupted at once.
 *
 * 1. Only `create` writes to the directory. An entry gets a prefix that was found there.
 * 2. An id has at most one entry. An id without a tenant has none, so unknown ids use no memory.
 * 3. An entry is retired only if its layer has stopped, or if a read that began after the entry's start has not found its
 *    prefix. A read that fails retires nothing.
 * 4. A layer is built with the services of `makeMap`, and never with those of the request that has caused the build.
 * 5. An entry whose build fails is dropped, so the next request or pass builds another.
 */
import * as Cause from "effect/Cause"
import * as Context from "effect/Context"
import * as Deferred from "effect/Deferred"
import * as Effect from "effect/Effect"
import * as Fiber from "effect/Fiber"
import * as Layer from "effect/Layer"
import * as Predicate from "effect/Predicate"
import * as References from "effect/References"
import * as Schema from "effect/Schema"
import * as Scope from "effect/Scope"
import { Backend } from "../../../Backend.ts"
import type { BackendError } from "../../../BackendError.ts"
import { equalsBytes } from "../../../Tuple.ts"
import { backendError } from "../../backend/shared/errors.ts"
import { backgroundLoop, cappedBackoff } from "../../base/background/backgroundLoop.ts"
import { formatArgument } from "../../base/diagnostics/formatValue.ts"
import { forkScopedClean, runForkClean } from "../../base/platform/asyncContext.ts"
import { forbidInDryRun } from "../../base/runtime/dryRun.ts"
import { logDistinctWarning, logError } from "../../base/telemetry/logging.ts"
import { captureContext } from "../../base/telemetry/userContext.ts"
import { CurrentReceiverStarts } from "../fields/starts.ts"
import { checkPath, failInvalid, formatTenantPath } from "../tenant/path.ts"
import { CurrentTenant, type Tenant, type TenantRuntime } from "../tenant/service.ts"
import { addWorkerShutdown, CurrentWorkerGroup, WorkerGroup } from "../tenant/workerGroup.ts"
import { guardOperation } from "../transaction/guards/operationGuard.ts"
import { findTenant, type FoundTenant, layerOfFound } from "./layer.ts"

/**
 * A `TenantMap` has no tenant with this id. It was never created, or it was removed.
 *
 * @since 0.1.0
 * @category errors
 */
export class TenantNotFound extends Schema.TaggedError<TenantNotFound>("effect-dgen/TenantNotFound")("TenantNotFound", {
  path: Schema.Array(Schema.String)
}) {
  override get message(): string {
    return `the tenant ${JSON.stringify(this.path)} does not exist. Check the id, or create the tenant first`
  }
}

const TypeId = "~effect-dgen/TenantMap"

/**
 * The running tenants below one path, by id. Each has the services `A`, and its layer can fail with `E`. Its functions
 * fail with `BackendError` if the store fails, or with the reason `InvalidArgument` if the id is not a non-empty string.
 *
 * @since 0.1.0
 * @category models
 */
export interface TenantMap<in A = never, out E = never> {
  readonly [TypeId]: typeof TypeId
  /**
   * Provides a tenant with the services of its layer, and adds the log annotation `tenant`. A tenant that is not open yet
   * is opened at once. Fails with `TenantNotFound` for an unknown id, and with the layer's error if the tenant cannot be opened.
   *
   * The store is not read if the tenant is open. After another process has removed it, its operations can therefore fail
   * with the reason `Closed` before this fails with `TenantNotFound`.
   */
  readonly get: (id: string) => Layer.Layer<A | Tenant, E | TenantNotFound | BackendError>
  /** Creates a tenant unless it exists, and begins to open it. */
  readonly create: (id: string) => Effect.Effect<void, BackendError>
  /** Deletes a tenant as `Tenant.remove` does, and waits until its layer in this process has closed. Returns whether it existed. */
  readonly remove: (id: string) => Effect.Effect<boolean, BackendError>
  /**
   * Stops the job and workflow workers of all tenants for good, and waits for their running jobs, up to their `shutdownGrace`.
   * The hosts go on serving. A map that closes does this first. Run it earlier to stop the workers beside your HTTP server.
   */
  readonly stopWorkers: Effect.Effect<void>
}

export const isTenantMap = (value: unknown): value is TenantMap<any, unknown> => Predicate.hasProperty(value, TypeId)

/** The time between two passes. It leaves room for a failed one within the minute in which a change must be noticed. */
const PASS_INTERVAL_MILLIS = 20_000

/** Number of tenants that a pass checks or opens at once, so that a start does not take all connections and the CPU. */
const PASS_CONCURRENCY = 8

/**
 * Time after which a pass goes on without a tenant that is still opening. On a slow machine, a healthy tenant takes
 * seconds. With less patience, ever more builds would share the CPU, until none of them ends within `OPEN_TIMEOUT_MILLIS`.
 */
const PASS_PATIENCE_MILLIS = 10_000

const OPEN_TIMEOUT_MILLIS = 60_000

type Path = ReadonlyArray<string>

type Services = Context.Context<Tenant>

type Lookup<E> = (id: string) => Layer.Layer<never, E, Tenant>

interface Entry<E> {
  readonly prefix: Uint8Array
  /** The result of the build. It is `undefined` if the entry has ended before that, as when its tenant was removed. */
  readonly opened: Deferred.Deferred<Services | undefined, E | BackendError>
  /** Set once the whole layer is built. */
  tenant?: TenantRuntime
  fiber?: Fiber.Fiber<unknown>
}

const hasStopped = ({ tenant }: Pick<Entry<never>, "tenant">): boolean => tenant?.recovery.finalError !== undefined

/** Adds the log annotation `tenant` to those of `outer`. */
const withTenantAnnotation = <R>(services: Context.Context<R>, outer: Context.Context<never>, path: Path) =>
  Context.add(services, References.CurrentLogAnnotations, {
    ...Context.get(outer, References.CurrentLogAnnotations),
    tenant: formatTenantPath(path)
  })

class RunningTenants<E> {
  isClosing = false
  readonly #entries = new Map<string, Entry<E>>()
  readonly #parent: Path
  readonly #lookup: Lookup<E>
  readonly #context: Context.Context<Backend>
  readonly #backend: Backend["Service"]
  readonly #scope: Scope.Scope

  constructor(parent: Path, lookup: Lookup<E>, context: Context.Context<Backend>, scope: Scope.Scope) {
    this.#parent = parent
    this.#lookup = lookup
    this.#context = context
    this.#backend = Context.get(context, Backend)
    this.#scope = scope
  }

  *get(id: string): Effect.fn.Return<Services, E | TenantNotFound | BackendError> {
    const path = this.#pathOf(id)
    for (;;) {
      let entry = this.#entries.get(id)
      if (entry === undefined || hasStopped(entry)) {
        yield* checkPath("TenantMap.get", path)
        entry = yield* this.#reconcile(id)
      }
      if (entry === undefined) return yield* new TenantNotFound({ path })
      const services = yield* Deferred.await(entry.opened)
      if (services !== undefined) return withTenantAnnotation(services, yield* Effect.context<never>(), path)
    }
  }

  *create(id: string): Effect.fn.Return<void, BackendError> {
    yield* checkPath("TenantMap.create", this.#pathOf(id))
    yield* this.#backend.directory.open(this.#pathOf(id))
    yield* this.#reconcile(id)
  }

  *remove(id: string): Effect.fn.Return<boolean, BackendError> {
    yield* checkPath("TenantMap.remove", this.#pathOf(id))
    // The removal comes first, because the caller can be one of the tenant's own jobs, which the closing interrupts.
    const existed = yield* this.#backend.directory.remove(this.#pathOf(id))
    const entry = this.#entries.get(id)
    const current = yield* this.#reconcile(id)
    if (entry?.fiber !== undefined && entry !== current) yield* Fiber.await(entry.fiber)
    return existed
  }

  /** Runs one pass. It fails only if the listing does. */
  *pass(): Effect.fn.Return<void, BackendError> {
    const listed = yield* this.#backend.directory.list!(this.#parent)
    const visit = (id: string) =>
      Effect.gen(() => this.#reconcile(id)).pipe(
        Effect.flatMap((entry) =>
          entry === undefined || entry.tenant !== undefined
            ? Effect.void
            : Effect.timeoutOption(Effect.exit(Deferred.await(entry.opened)), PASS_PATIENCE_MILLIS)
        ),
        Effect.catch((error) => this.#logFailure(id, "looked up", error))
      )
    const ids = new Set([...listed, ...this.#entries.keys()])
    yield* Effect.forEach(ids, visit, { concurrency: PASS_CONCURRENCY, discard: true })
  }

  // --- internal ---

  #pathOf(id: string): Path {
    return [...this.#parent, id]
  }

  /** Each tenant has its own count of repeats, so that one which keeps failing does not hide another. */
  #logFailure(id: string, action: string, cause: unknown): Effect.Effect<void> {
    const tenant = formatTenantPath(this.#pathOf(id))
    const text = `the tenant ${tenant} cannot be ${action}, and will be tried again`
    return Effect.annotateLogs(logDistinctWarning(text, cause, { firstEntries: 1 }), { tenant })
  }

  /** Makes the entry of an id agree with the store, and returns it if the tenant exists. */
  *#reconcile(id: string): Effect.fn.Return<Entry<E> | undefined, BackendError> {
    const { timeline } = this.#backend
    for (;;) {
      const known = this.#entries.get(id)
      const { epoch } = timeline
      // After a restore, the recovery of a running layer creates its tenant again if that creation was lost.
      if (known?.tenant !== undefined) {
        yield* Effect.catchIf(known.tenant.recovery.await, () => hasStopped(known), () => Effect.void)
      }
      const found = yield* findTenant(this.#backend, this.#pathOf(id))
      const entry = this.#entries.get(id)
      if (entry !== undefined) {
        if (found !== undefined && equalsBytes(found.prefix, entry.prefix) && !hasStopped(entry)) return entry
        // The entry may be newer than what was read.
        if (entry !== known || timeline.epoch !== epoch) continue
        this.#entries.delete(id)
        entry.fiber?.interruptUnsafe()
        // The interruption can resume a request that has waited for the entry, and that request can start the next one.
        if (this.#entries.has(id)) continue
      }
      if (found === undefined) return undefined
      if (this.isClosing) return yield* backendError("Closed", "the scope of Tenant.makeMap has closed")
      return this.#start(id, found)
    }
  }

  #start(id: string, found: FoundTenant): Entry<E> {
    const entry: Entry<E> = { prefix: found.prefix, opened: Deferred.makeUnsafe() }
    this.#entries.set(id, entry)
    const drop = () => {
      if (this.#entries.get(id) === entry) this.#entries.delete(id)
    }
    const hold = (services: Services | undefined) => {
      if (services === undefined) return Effect.void
      entry.tenant = Context.get(services, CurrentTenant)
      return Effect.andThen(Deferred.succeed(entry.opened, services), Effect.never)
    }
    const fail = (cause: Cause.Cause<E | BackendError>) => {
      drop()
      return Effect.andThen(this.#logFailure(id, "opened", cause), Deferred.failCause(entry.opened, cause))
    }
    const run = Effect.scoped(Effect.flatMap(Effect.gen(() => this.#build(id, found)), hold)).pipe(
      Effect.catchCause(fail),
      Effect.onError((cause) =>
        Cause.hasDies(cause) ? logError("a tenant's layer failed to close", cause) : Effect.void
      )
    )
    const context = withTenantAnnotation(this.#context, this.#context, found.path)
    entry.fiber = Fiber.runIn(runForkClean(context)(run), this.#scope)
    entry.fiber.addObserver(() => {
      drop()
      Deferred.doneUnsafe(entry.opened, Effect.undefined)
    })
    return entry
  }

  /** Returns `undefined` if the tenant was removed during the build, whether or not that has made the build fail. */
  *#build(
    id: string,
    found: FoundTenant
  ): Effect.fn.Return<Services | undefined, E | BackendError, Backend | Scope.Scope> {
    const layer = Layer.provideMerge(
      Layer.tap(Layer.suspend(() => this.#lookup(id)), refuseOwnTenant),
      layerOfFound(found)
    )
    // Unlike `Layer.fresh`, a memo map of its own also covers the layers that this one builds with `Layer.build`.
    const build = Layer.buildWithMemoMap(layer, yield* Layer.makeMemoMap, yield* Scope.Scope)
    const built = yield* Effect.exit(Effect.timeoutOrElse(build, { duration: OPEN_TIMEOUT_MILLIS, orElse: tooSlow }))
    const prefix = yield* this.#backend.directory.find(found.path)
    if (prefix === undefined || !equalsBytes(prefix, found.prefix)) return undefined
    return Context.omit(Layer.CurrentMemoMap)(yield* built)
  }
}

/** A tenant that the application's layer provides would replace the customer's in every request. */
const refuseOwnTenant = (services: Context.Context<never>) =>
  Effect.flatMap(CurrentTenant, (tenant) => {
    const provided = Context.getOrUndefined(services, CurrentTenant) ?? tenant
    const problem = `the layer for ${JSON.stringify(tenant.path)} provides the tenant ${JSON.stringify(provided.path)}`
    return provided === tenant ? Effect.void : Effect.die(
      new Error(`Tenant.makeMap: ${problem}. Remove its Tenant.layer, or use Layer.provide for a second tenant`)
    )
  })

const tooSlow = () =>
  Effect.fail(backendError(
    "Unavailable",
    "the tenant's layer was not built within a minute. Check the store, and fork long work instead of awaiting it"
  ))

export const makeTenantMap = Effect.fnUntraced(function*<A, E, R>(
  parent: Path,
  lookup: (id: string) => Layer.Layer<A, E, R>
): Effect.fn.Return<TenantMap<A, E>, BackendError, Backend | Scope.Scope | Exclude<R, Tenant>> {
  yield* forbidInDryRun("Tenant.makeMap")
  yield* checkPath("Tenant.makeMap", parent)
  if (!Predicate.isFunction(lookup)) {
    return yield* failInvalid(`Tenant.makeMap: pass a function from an id to a layer, not ${formatArgument(lookup)}`)
  }
  const { directory, name } = yield* Backend
  if (directory.list === undefined) {
    return yield* failInvalid(`Tenant.makeMap: the backend ${name} cannot list tenants. Implement directory.list`)
  }
  const workers = new WorkerGroup()
  const context = captureContext(yield* Effect.context<Backend>()).pipe(
    Context.add(CurrentWorkerGroup, workers),
    Context.add(CurrentReceiverStarts, new WeakMap())
  )
  const scope = yield* Scope.fork(yield* Scope.Scope, "parallel")
  const tenants = new RunningTenants([...parent], lookup as unknown as Lookup<E>, context, scope)
  yield* Effect.addFinalizer(() => Effect.sync(() => tenants.isClosing = true))
  yield* addWorkerShutdown(workers.stop)
  const loop = backgroundLoop(
    {
      component: "tasks",
      name: `listing the tenants under ${formatTenantPath(parent)}`,
      retry: cappedBackoff("1 second", PASS_INTERVAL_MILLIS)
    },
    Effect.andThen(Effect.gen(() => tenants.pass()), Effect.sleep(PASS_INTERVAL_MILLIS))
  )
  yield* forkScopedClean(loop)
  return {
    [TypeId]: TypeId,
    get: (id) =>
      Layer.effectContext(
        guardOperation("TenantMap.get", Effect.gen(() => tenants.get(id))) as Effect.Effect<Context.Context<A | Tenant>>
      ),
    create: (id) => guardOperation("TenantMap.create", Effect.gen(() => tenants.create(id))),
    remove: (id) => guardOperation("TenantMap.remove", Effect.gen(() => tenants.remove(id))),
    stopWorkers: workers.stop
  }
})
