/**
 * A tenant: a backend and a directory path, whose keys no other tenant sees. All transactions run in one.
 *
 * `Tenant.transact` runs a transaction effect atomically: its reads see one snapshot, its writes appear at once and
 * are durable when it succeeds, and when it fails nothing of it was written. It runs the effect again when the store
 * says so (a conflict, a snapshot that is too old), for at most 30 seconds. It is applied once, also on stores whose
 * commit can end without an answer.
 *
 * @since 0.1.0
 */
import * as Context from "effect/Context"
import * as Effect from "effect/Effect"
import * as Layer from "effect/Layer"
import * as Scope from "effect/Scope"
import { Backend } from "./Backend.ts"
import { BackendError, InvalidArgument } from "./BackendError.ts"
import { formatValue } from "./internal/diagnostics/formatValue.ts"
import { EnqueueBatcher } from "./internal/tenant/enqueueBatcher.ts"
import { processPrefix, userPrefix } from "./internal/tenant/layout.ts"
import { INSTANCE_BYTES } from "./internal/tenant/limits.ts"
import { CurrentLocalHosts } from "./internal/tenant/localHosts.ts"
import { checkPath } from "./internal/tenant/path.ts"
import { PendingReplies, CurrentPendingReplies } from "./internal/tenant/pendingReplies.ts"
import { ProcessHeartbeat, CurrentProcessHeartbeat } from "./internal/tenant/processHeartbeat.ts"
import { CurrentTenant, Tenant } from "./internal/tenant/service.ts"
import { CommitMarkerPool } from "./internal/transaction/commitMarkers.ts"
import { dieIfInHandler } from "./internal/transaction/handlerGuard.ts"
import { transactIn } from "./internal/transaction/retryLoop.ts"
import type { Transaction } from "./Transaction.ts"
import * as Tuple from "./Tuple.ts"

export { Tenant }

/** Layers are numbered for each process id, which no other backend has. */
const instanceCounters = new WeakMap<object, { next: number }>()

/** One process can build several layers on one store: each has calls and slots of its own. */
const makeInstanceId = (backend: Backend["Service"]): Uint8Array => {
  let counter = instanceCounters.get(backend.processId)
  if (counter === undefined) instanceCounters.set(backend.processId, counter = { next: 0 })
  const instance = new Uint8Array(INSTANCE_BYTES)
  instance.set(backend.processId.subarray(0, 16))
  new DataView(instance.buffer).setUint32(16, counter.next++)
  return instance
}

const failInvalidArgument = (message: string): Effect.Effect<never, BackendError> =>
  Effect.fail(new BackendError({ reason: new InvalidArgument({ message }) }))

/**
 * The tenant of a directory path, made when it does not exist: one or more non-empty strings. Requires a `Backend`.
 * Fails with `BackendError`: `InvalidArgument` when the path cannot be used, `FormatMismatch` when the tenant was
 * written in another format version, or what the store fails with.
 *
 * Layers of one path on one store share its keys; two paths share none, also where one begins with the other. When the
 * layer's scope closes, its calls that wait fail with `ServerStopped`.
 *
 * **Example** (Two tenants on one store)
 *
 * ```ts import.meta.vitest
 * import { Effect, Layer } from "effect"
 * import { MemoryBackend, Tenant, Transaction } from "effect-dgen"
 *
 * const write = Tenant.transact(Transaction.set(["k"], Uint8Array.of(1)))
 * const read = Tenant.transact(Transaction.get(["k"]))
 *
 * const program = Effect.gen(function*() {
 *   yield* Effect.provide(write, Tenant.layer(["docs", "a"]))
 *   const a = yield* Effect.provide(read, Tenant.layer(["docs", "a"]))
 *   const b = yield* Effect.provide(read, Tenant.layer(["docs", "b"]))
 *   return [a, b]
 * })
 *
 * await Effect.runPromise(Effect.provide(program, MemoryBackend.layer))
 * // => [Uint8Array.of(1), undefined]
 * ```
 *
 * @since 0.1.0
 * @category layers
 */
export const layer = (path: ReadonlyArray<string>): Layer.Layer<Tenant, BackendError, Backend> =>
  Layer.effect(
    CurrentTenant,
    Effect.gen(function*() {
      yield* checkPath("Tenant.layer", path)
      const backend = yield* Backend
      const prefix = yield* backend.directory.open(path)
      const instance = makeInstanceId(backend)
      const keyspace = { backend, prefix, userPrefix: userPrefix(prefix), services: Context.empty() }
      const heartbeat = yield* ProcessHeartbeat.make(keyspace, instance)
      const commitMarkers = backend.commitCanBeUnknown
        ? new CommitMarkerPool(Tuple.pack(["commit"], processPrefix(prefix, instance)), heartbeat)
        : undefined
      const pendingReplies = yield* PendingReplies.make({ ...keyspace, commitMarkers }, instance)
      const services = Context.empty().pipe(
        Context.add(CurrentLocalHosts, new Map()),
        Context.add(CurrentProcessHeartbeat, heartbeat),
        Context.add(CurrentPendingReplies, pendingReplies)
      )
      const target = { ...keyspace, services, commitMarkers }
      const enqueueBatcher = yield* EnqueueBatcher.make(target)
      return CurrentTenant.of({
        ...target,
        path: [...path],
        instance,
        definitions: new Map(),
        pendingReplies,
        enqueueBatcher,
        scope: yield* Scope.Scope
      })
    })
  )

/**
 * Runs a transaction effect as one atomic, durable commit. Requires a `Tenant`. Fails with what the effect fails with,
 * and then nothing was written, or with `BackendError`. An interruption before the commit leaves nothing; a commit that
 * began is waited for.
 *
 * The effect runs again when it conflicts, so it may run many times; only the last run counts. One run may take 5
 * seconds, and no new one begins 30 seconds after the first: it then fails with the error of the last run.
 *
 * **Example** (Counting)
 *
 * ```ts import.meta.vitest
 * import { Effect, Layer } from "effect"
 * import { MemoryBackend, Tenant, Transaction } from "effect-dgen"
 *
 * const bump = Effect.gen(function*() {
 *   const value = (yield* Transaction.get(["hits"]))?.[0] ?? 0
 *   yield* Transaction.set(["hits"], Uint8Array.of(value + 1))
 *   return value + 1
 * })
 *
 * const program = Tenant.transact(bump).pipe(
 *   Effect.provide(Tenant.layer(["docs"]).pipe(Layer.provide(MemoryBackend.layer)))
 * )
 *
 * await Effect.runPromise(program)
 * // => 1
 * ```
 *
 * @since 0.1.0
 * @category running
 */
export const transact = <A, E>(
  effect: Effect.Effect<A, E, Transaction>
): Effect.Effect<A, E | BackendError, Tenant> =>
  Effect.withFiber((fiber) => {
    const tenant = Context.getUnsafe(fiber.context, CurrentTenant)
    return Effect.isEffect(effect)
      ? dieIfInHandler(fiber, "Tenant.transact") ?? transactIn(fiber, tenant, effect)
      : failInvalidArgument(`Tenant.transact: a transaction must be an Effect, not ${formatValue(effect)}`)
  })

/**
 * Removes a path with everything under it: keys, servers, and paths below. Requires a `Backend`. Succeeds with whether
 * there was one; fails with `BackendError`. Stop what runs there first: what still runs loses its state.
 *
 * **Example** (Removing what lies below a path)
 *
 * ```ts import.meta.vitest
 * import { Effect, Layer } from "effect"
 * import { MemoryBackend, Tenant, Transaction } from "effect-dgen"
 *
 * const program = Effect.gen(function*() {
 *   yield* Effect.provide(Tenant.transact(Transaction.set(["k"], Uint8Array.of(1))), Tenant.layer(["docs", "a"]))
 *   return [yield* Tenant.remove(["docs"]), yield* Tenant.remove(["docs"])]
 * })
 *
 * await Effect.runPromise(Effect.provide(program, MemoryBackend.layer))
 * // => [true, false]
 * ```
 *
 * @since 0.1.0
 * @category running
 */
export const remove = (path: ReadonlyArray<string>): Effect.Effect<boolean, BackendError, Backend> =>
  Effect.flatMap(
    checkPath("Tenant.remove", path),
    () => Effect.flatMap(Backend, (backend) => backend.directory.remove(path))
  )
