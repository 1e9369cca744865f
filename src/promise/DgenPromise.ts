/**
 * Typed clients with promises, `AbortSignal`s and async iterators, for servers, jobs and workflows. Each method runs the
 * Effect operation with the same name, and rejects with that operation's error itself.
 *
 * @since 0.1.0
 */
// This module turns effects of any type into promises.
// @effect-diagnostics asyncFunction:off anyUnknownInErrorContext:off
import * as Context from "effect/Context"
import * as DateTime from "effect/DateTime"
import * as Effect from "effect/Effect"
import * as Layer from "effect/Layer"
import * as ManagedRuntime from "effect/ManagedRuntime"
import * as Option from "effect/Option"
import type * as Schema from "effect/Schema"
import type * as Stream from "effect/Stream"
import type * as Workflow from "effect/workflow/Workflow"
import type { WorkflowEngine } from "effect/workflow/WorkflowEngine"
import { type Bridge, makeBridge } from "../internal/adapters/promise/bridge.ts"
import * as Clients from "../internal/adapters/promise/clients.ts"
import { makeSharedBridge } from "../internal/adapters/promise/sharedBridge.ts"
import { statusOf } from "../internal/adapters/promise/statuses.ts"
import { bridgeToTenant } from "../internal/adapters/promise/tenants.ts"
import type {
  Abortable,
  AnyDefinition,
  JobsClient,
  ServerClient,
  WorkflowClient
} from "../internal/adapters/promise/types.ts"
import { runClean } from "../internal/base/platform/asyncContext.ts"
import { isTenantMap } from "../internal/store/lifecycle/tenantMap.ts"
import { CurrentWorkerGroup, WorkerGroup } from "../internal/store/tenant/workerGroup.ts"
import type { JobType } from "../Jobs.ts"
import type { Protocol } from "../Protocol.ts"
import * as Tenant from "../Tenant.ts"
import type { Transaction } from "../Transaction.ts"

export { Interrupted } from "../internal/adapters/promise/bridge.ts"
export type {
  Abortable,
  HandlerContext,
  JobsClient,
  ServerClient,
  Worker,
  WorkflowClient
} from "../internal/adapters/promise/types.ts"

/**
 * A running layer that provides the services `R`. Clients are cheap and hold no resources, so make them where they are
 * needed.
 *
 * @since 0.1.0
 * @category models
 */
export interface Runtime<in R = Tenant.Tenant> extends AsyncDisposable {
  /** Returns the client of a server. If the tuid is invalid, its methods reject with `InvalidTuid`. */
  readonly client: <D extends AnyDefinition>(definition: D, ...address: Parameters<D["client"]>) => ServerClient<D>
  /** Returns the client of a job type. */
  readonly jobs: <A>(type: JobType<A>) => JobsClient<A>
  /**
   * Returns the client of a workflow. The layer must provide `DgenWorkflow.layer`.
   *
   * @stability unstable
   */
  readonly workflow: <N extends string, P extends Workflow.AnyStructSchema, S extends Schema.Top, E extends Schema.Top>(
    this: Pick<Runtime<WorkflowEngine>, "run">,
    workflow: Workflow.Workflow<N, P, S, E>
  ) => WorkflowClient<P["~type.make.in"], S["Type"], E["Type"]>
  /** Runs a transaction effect, such as `Orders.find(...)`, with `Tenant.transact`. */
  readonly transact: <A, E>(effect: Effect.Effect<A, E, Transaction>, options?: Abortable) => Promise<A>
  /** Runs `Tenant.runUntilIdle`, and returns the time of the next due work, if there is any. */
  readonly runUntilIdle: (options?: Parameters<typeof Tenant.runUntilIdle>[0] & Abortable) => Promise<Date | undefined>
  /** Runs any effect that needs only the layer's services. */
  readonly run: <A, E>(effect: Effect.Effect<A, E, R>, options?: Abortable) => Promise<A>
  /** Iterates over any stream that needs only the layer's services, such as `Orders.listAll()`. */
  readonly iterate: <A, E>(stream: Stream.Stream<A, E, R>, options?: Abortable) => AsyncIterable<A>
  /** Returns the tenants of a service whose value is the result of `Tenant.makeMap`. The layer must provide that service. */
  readonly tenants: <I extends R, A, E>(service: Context.Key<I, Tenant.TenantMap<A, E>>) => Tenants<R | A>
  /**
   * Shuts the runtime down in three steps:
   *
   * 1. The workers of `work`, and the job and workflow workers of the layer and of its tenants, stop claiming together.
   *    Their handlers can use the runtime and its hosts during their `shutdownGrace`.
   * 2. Pending operations and open iterators end with `Interrupted`.
   * 3. The layer closes, with its hosts and their durable actions.
   *
   * If `make` got a `ManagedRuntime`, the workers of its layer stop only in the third step, in that layer's order.
   */
  readonly dispose: () => Promise<void>
}

/**
 * The tenants of a `Tenant.makeMap`, by id. Each has the services `R`.
 *
 * @since 0.1.0
 * @category models
 */
export interface Tenants<in R = never> {
  /**
   * Returns the runtime of one tenant, which is cheap and holds no resources. Its operations reject with `TenantNotFound`
   * unless the tenant exists. A worker that its `work` starts serves only that tenant, and ends with its removal, so put
   * the workers of all tenants into their layer.
   */
  readonly get: (id: string) => Omit<Runtime<R | Tenant.Tenant>, "dispose" | typeof Symbol.asyncDispose>
  /** Creates a tenant unless it exists. */
  readonly create: (id: string, options?: Abortable) => Promise<void>
  /** Deletes a tenant with all its data, and returns whether it existed. */
  readonly remove: (id: string, options?: Abortable) => Promise<boolean>
}

/**
 * Builds a layer that provides a tenant, and returns its runtime. The layer's hosts and workers run until `dispose`. Make
 * one runtime per process. An application that already has a `ManagedRuntime` passes that instead.
 *
 * Instead of a tenant, the layer can provide the result of `Tenant.makeMap` as a service. Clients then come from `tenants`.
 * Rejects with the layer's error, and with a `TypeError` if the layer provides neither.
 *
 * **Example** (Calling a server)
 *
 * ```ts import.meta.vitest
 * import { Effect, Layer, Schema } from "effect"
 * import { DgenServer, MemoryBackend, Tenant } from "effect-dgen"
 * import { DgenPromise } from "effect-dgen/promise"
 *
 * class Counter extends DgenServer.Service<Counter>()("Counter", {
 *   hosted: true,
 *   state: Schema.Int,
 *   messages: { Add: DgenServer.call({ payload: Schema.Int, success: Schema.Int }) }
 * }) {}
 *
 * const CounterHost = Counter.layerHost(Counter.behaviour({
 *   init: Effect.succeed(0),
 *   handlers: { Add: (amount, count) => DgenServer.reply(count + amount, count + amount) }
 * }))
 * const Store = Tenant.layer(["docs"]).pipe(Layer.provide(MemoryBackend.layer))
 *
 * const dgen = await DgenPromise.make(Layer.provideMerge(CounterHost, Store))
 * await dgen.client(Counter, { tuid: ["visits"] }).call("Add", 2) // => 2
 * await dgen.dispose()
 * ```
 *
 * @since 0.1.0
 * @category constructors
 */
export const make = async <R, E>(
  source:
    & (Layer.Layer<R, E> | ManagedRuntime.ManagedRuntime<R, E>)
    & ([Tenant.Tenant] extends [R] ? unknown
      : [Extract<R, { readonly Service: Tenant.TenantMap<never, unknown> }>] extends [never]
        ? "add Tenant.layer to the layer, with Layer.provideMerge"
      : unknown)
): Promise<Runtime<R>> => toRuntime(...await open(source))

const hasTenant = (context: Context.Context<any>) => Context.getOrUndefined(context, Tenant.Tenant) !== undefined

const open = async (source: unknown): Promise<[Bridge, Context.Context<any>]> => {
  const isLayer = Layer.isLayer(source)
  Clients.check(isLayer || ManagedRuntime.isManagedRuntime(source), "make", "a Layer or a ManagedRuntime", source)
  const workers = new WorkerGroup()
  const runtime = isLayer
    ? ManagedRuntime.make(
      Layer.provide(source as Layer.Layer<any, unknown>, Layer.succeed(CurrentWorkerGroup, workers))
    )
    : source as ManagedRuntime.ManagedRuntime<any, unknown>
  const context = await runClean(runtime.context)
  if (!hasTenant(context) && ![...context.mapUnsafe.values()].some(isTenantMap)) {
    if (isLayer) await runtime.dispose()
    throw new TypeError("DgenPromise.make: the layer provides no tenant. Add Tenant.layer with Layer.provideMerge")
  }
  return [makeBridge(runtime, context, workers), context]
}

/**
 * Returns the runtime that all bundles of a process share under `name`, for frameworks that evaluate a module several
 * times, such as Next.js and Vite. Call it at the top level of one module.
 *
 * The first operation builds the layer, so importing the module needs no store. If the layer fails, that operation rejects
 * like `make`, and the next one tries again.
 *
 * The bundles must have the same versions of this library and of Effect. Each has its own error classes and `Redacted`
 * values, and each copy of Effect has its own default registry of metrics.
 *
 * Unless `NODE_ENV` is `production`, a later call with the same name is a hot reload:
 *
 * - The next operation gives the pending ones two seconds, disposes of the old layer and builds the new one.
 * - Runtimes and clients from earlier calls use the new layer too.
 * - If the old layer takes over half a second to close, for example because a job is running, the new one opens beside
 *   it.
 * - The workers that `work` has started are stopped, so put a worker into the layer, with `layerWorker`.
 *
 * **Example** (A runtime at the top level of a module)
 *
 * ```ts import.meta.vitest
 * import { Layer } from "effect"
 * import { MemoryBackend, Tenant } from "effect-dgen"
 * import { DgenPromise } from "effect-dgen/promise"
 *
 * const dgen = DgenPromise.shared("docs", Tenant.layer(["docs"]).pipe(Layer.provide(MemoryBackend.layer)))
 * const tenant = await dgen.run(Tenant.Tenant)
 * tenant.path // => ["docs"]
 * await dgen.dispose()
 * ```
 *
 * @since 0.1.0
 * @category constructors
 */
export const shared = <R, E>(
  name: string,
  layer:
    & Layer.Layer<R, E>
    & ([Tenant.Tenant] extends [R] ? unknown
      : [Extract<R, { readonly Service: Tenant.TenantMap<never, unknown> }>] extends [never]
        ? "add Tenant.layer to the layer, with Layer.provideMerge"
      : unknown)
): Runtime<R> => {
  Clients.check(typeof name === "string", "shared", "a name", name)
  Clients.check(Layer.isLayer(layer), "shared", "a Layer", layer)
  return toRuntime(makeSharedBridge(name, (abandoned) => {
    const build = Effect.raceFirst(Effect.andThen(abandoned, Effect.interrupt), Layer.build<never, E, R>(layer))
    return open(Layer.effectContext(build)).then(([bridge]) => bridge)
  }))
}

const toRuntime = <R>(bridge: Bridge, context?: Context.Context<any>): Runtime<R> => ({
  ...toOperations(bridge, context),
  dispose: bridge.dispose,
  [Symbol.asyncDispose]: bridge.dispose
})

const toTenants = (bridge: Bridge, service: Context.Key<any, Tenant.TenantMap<any, unknown>>): Tenants<any> => {
  Clients.check(Context.isKey(service), "tenants", "a service whose value is the result of Tenant.makeMap", service)
  return {
    get: (id) => toOperations(bridgeToTenant(bridge, service, id)),
    create: (id, options) => bridge.run(Effect.flatMap(service, (tenants) => tenants.create(id)), options),
    remove: (id, options) => bridge.run(Effect.flatMap(service, (tenants) => tenants.remove(id)), options)
  }
}

/** `context` has the services of the operations, if they are known yet. */
const toOperations = (bridge: Bridge, context?: Context.Context<any>): ReturnType<Tenants<any>["get"]> => {
  const inTenant = (member: string): Bridge => {
    if (context === undefined || hasTenant(context)) return bridge
    throw new TypeError(`DgenPromise.${member}: the layer provides only a map of tenants. Use tenants(service).get(id)`)
  }
  return {
    run: bridge.run,
    iterate: bridge.iterate,
    tenants: (service) => toTenants(bridge, service),
    client: (definition, ...[address]) => Clients.makeServerClient(inTenant("client"), definition, address) as never,
    jobs: (type) => Clients.makeJobsClient(inTenant("jobs"), type),
    workflow: (workflow) => Clients.makeWorkflowClient(inTenant("workflow"), context, workflow),
    transact: (effect, options) => inTenant("transact").run(Tenant.transact(effect), options),
    runUntilIdle: async (options) => {
      const { signal: _, ...runOptions } = options ?? {}
      const nextDue = await inTenant("runUntilIdle").run(Tenant.runUntilIdle(runOptions), options)
      return Option.isSome(nextDue) ? DateTime.toDateUtc(nextDue.value) : undefined
    }
  }
}

/**
 * Returns the HTTP status with which `DgenProxyServer` answers an error: 400 for `InvalidPayload`, 429 for `QueueFull`,
 * 503 for `Overloaded` and an outage, 504 for `CallTimeout`, and so on. A declared error has its `httpApiStatus` annotation, or 409.
 * Anything unknown has the status 500.
 *
 * The declared errors that a promise client has rejected with are recognized by their identity. Pass the `definition`
 * for a declared error that comes from elsewhere, or that is not an object.
 *
 * **Example** (The status of an unknown error)
 *
 * ```ts import.meta.vitest
 * import { DgenPromise } from "effect-dgen/promise"
 *
 * DgenPromise.httpStatus(new Error("a bug")) // => 500
 * ```
 *
 * @since 0.1.0
 * @category errors
 */
export const httpStatus: (error: unknown, definition?: Protocol<string, any, unknown>) => number = statusOf
