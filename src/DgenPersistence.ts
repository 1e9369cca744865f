/**
 * Stores for the interfaces of `effect/persistence`: persisted queues, key-value stores, persisted caches and rate limiters.
 * Each layer requires only a `Tenant`, so these modules work on every backend without Redis or tables of their own.
 *
 * All processes of a tenant share the data. Each operation runs its own transactions and is durable when it succeeds, so
 * a server's handler cannot use it. A queue delivers each element at least once, so its handlers must be idempotent.
 *
 * @stability unstable
 * @since 0.1.0
 */
import * as Effect from "effect/Effect"
import * as Layer from "effect/Layer"
import { KeyValueStore } from "effect/persistence/KeyValueStore"
import { PersistedQueueStore } from "effect/persistence/PersistedQueue"
import { BackingPersistence } from "effect/persistence/Persistence"
import { RateLimiterStore } from "effect/persistence/RateLimiter"
import { makeBackingStore } from "./internal/adapters/persistence/backingPersistence.ts"
import { startCleaner } from "./internal/adapters/persistence/entries.ts"
import { makeKeyValueStore } from "./internal/adapters/persistence/keyValueStore.ts"
import { makeQueueStore } from "./internal/adapters/persistence/queueStore.ts"
import { makeRateLimiterStore } from "./internal/adapters/persistence/rateLimiter.ts"
import { CurrentTenant } from "./internal/store/tenant/service.ts"
import type { Tenant } from "./Tenant.ts"

/**
 * Provides the store of Effect's `PersistedQueue`. The queue `name` is the job type `["PersistedQueue", name]`, and an
 * element is a job of at most 4 MB.
 *
 * If the handler of `take` succeeds, the element is completed. If it fails, the element is retried until it has used
 * `maxAttempts`. If it is interrupted, the element is released and the attempt is not counted. If its process crashes, the
 * element is delivered again after about 30 seconds. Completed and failed elements remain until
 * `PersistedQueue.layerCleanup` removes them.
 *
 * **Example** (Offering an element twice)
 *
 * ```ts import.meta.vitest
 * import { Effect, Layer, Schema } from "effect"
 * import { DgenPersistence, MemoryBackend, Tenant } from "effect-dgen"
 * import { PersistedQueue } from "effect/persistence"
 *
 * const program = Effect.gen(function*() {
 *   const mails = yield* PersistedQueue.make({ name: "mails", schema: Schema.String })
 *   yield* mails.offer("Welcome", { id: "ada" })
 *   yield* mails.offer("Ignored", { id: "ada" })
 *   return yield* mails.take((text, { attempts }) => Effect.succeed({ text, attempts }))
 * })
 *
 * const Queues = PersistedQueue.layer.pipe(
 *   Layer.provide(DgenPersistence.layerPersistedQueue),
 *   Layer.provide(Tenant.layer(["docs"])),
 *   Layer.provide(MemoryBackend.layer)
 * )
 * await Effect.runPromise(Effect.provide(program, Queues))
 * // => { text: "Welcome", attempts: 1 }
 * ```
 *
 * @stability unstable
 * @since 0.1.0
 * @category layers
 */
export const layerPersistedQueue: Layer.Layer<PersistedQueueStore, never, Tenant> = Layer.effect(
  PersistedQueueStore,
  makeQueueStore
)

/**
 * Provides Effect's `KeyValueStore`. A key is any string, and a value has at most 8 MB.
 *
 * `modify` and `modifyUint8Array` are atomic across processes. Their function can run more than once, so it must be pure.
 * `keys` and `size` read 500 keys per transaction, and may or may not include the changes that are made meanwhile.
 *
 * **Example** (Concurrent increments)
 *
 * ```ts import.meta.vitest
 * import { Effect, Layer } from "effect"
 * import { DgenPersistence, MemoryBackend, Tenant } from "effect-dgen"
 * import { KeyValueStore } from "effect/persistence"
 *
 * const program = Effect.gen(function*() {
 *   const store = yield* KeyValueStore.KeyValueStore
 *   yield* store.set("visits", "0")
 *   const increment = store.modify("visits", (count) => String(Number(count) + 1))
 *   yield* Effect.all([increment, increment, increment], { concurrency: "unbounded" })
 *   return yield* store.get("visits")
 * })
 *
 * const Store = Tenant.layer(["docs"]).pipe(Layer.provide(MemoryBackend.layer))
 * await Effect.runPromise(Effect.provide(program, Layer.provide(DgenPersistence.layerKeyValueStore, Store)))
 * // => "3"
 * ```
 *
 * @stability unstable
 * @since 0.1.0
 * @category layers
 */
export const layerKeyValueStore: Layer.Layer<KeyValueStore, never, Tenant> = Layer.effect(
  KeyValueStore,
  Effect.map(CurrentTenant, makeKeyValueStore)
)

/**
 * Provides the backing store of Effect's `Persistence` and `PersistedCache`. A value is stored as JSON and has at most 8 MB.
 *
 * An expired entry is never returned, and the layer deletes it within about a minute. `getMany` and `setMany` accept any
 * number of keys. They use several transactions if necessary, so a `setMany` that fails may have written some entries.
 *
 * **Example** (An entry with a time to live)
 *
 * ```ts import.meta.vitest
 * import { Duration, Effect, Layer } from "effect"
 * import { DgenPersistence, MemoryBackend, Tenant } from "effect-dgen"
 * import { Persistence } from "effect/persistence"
 *
 * const program = Effect.gen(function*() {
 *   const users = yield* (yield* Persistence.BackingPersistence).make("users")
 *   yield* users.set("ada", { name: "Ada" }, Duration.hours(1))
 *   return yield* users.get("ada")
 * }).pipe(Effect.scoped)
 *
 * const Store = Tenant.layer(["docs"]).pipe(Layer.provide(MemoryBackend.layer))
 * await Effect.runPromise(Effect.provide(program, Layer.provide(DgenPersistence.layerBackingPersistence, Store)))
 * // => { name: "Ada" }
 * ```
 *
 * @stability unstable
 * @since 0.1.0
 * @category layers
 */
export const layerBackingPersistence: Layer.Layer<BackingPersistence, never, Tenant> = Layer.effect(
  BackingPersistence,
  Effect.map(
    Effect.tap(CurrentTenant, startCleaner),
    (tenant) => BackingPersistence.of({ make: (storeId) => Effect.sync(() => makeBackingStore(tenant, storeId)) })
  )
)

/**
 * Provides the store of Effect's `RateLimiter`, for fixed windows, token buckets and adaptive limits. A limit holds across
 * all processes, provided that their clocks agree. Token counts can be fractional, and must be finite.
 *
 * Concurrent requests of one process for the same key share a transaction. The layer deletes the state of an idle key.
 *
 * **Example** (A request over the limit)
 *
 * ```ts import.meta.vitest
 * import { Effect, Layer } from "effect"
 * import { DgenPersistence, MemoryBackend, Tenant } from "effect-dgen"
 * import { RateLimiter } from "effect/persistence"
 *
 * const program = Effect.gen(function*() {
 *   const limiter = yield* RateLimiter.RateLimiter
 *   const isAllowed = Effect.isSuccess(limiter.consume({ key: "ada", limit: 2, window: "1 hour" }))
 *   return yield* Effect.all([isAllowed, isAllowed, isAllowed])
 * })
 *
 * const Limiter = RateLimiter.layer.pipe(
 *   Layer.provide(DgenPersistence.layerRateLimiter),
 *   Layer.provide(Tenant.layer(["docs"])),
 *   Layer.provide(MemoryBackend.layer)
 * )
 * await Effect.runPromise(Effect.provide(program, Limiter))
 * // => [true, true, false]
 * ```
 *
 * @stability unstable
 * @since 0.1.0
 * @category layers
 */
export const layerRateLimiter: Layer.Layer<RateLimiterStore, never, Tenant> = Layer.effect(
  RateLimiterStore,
  Effect.map(Effect.tap(CurrentTenant, startCleaner), makeRateLimiterStore)
)
