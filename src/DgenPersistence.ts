/**
 * A store for Effect's `PersistedQueue`, which a workflow's `DurableQueue` also needs. The layer requires only a `Tenant`,
 * so these queues work on every backend without Redis or tables of their own.
 *
 * All processes of a tenant share the queues. Each operation runs its own transactions and is durable when it succeeds, so
 * a server's handler cannot use it. A queue delivers each element at least once, so its handlers must be idempotent.
 *
 * @stability unstable
 * @since 0.1.0
 */
import * as Layer from "effect/Layer"
import { PersistedQueueStore } from "effect/persistence/PersistedQueue"
import { makeQueueStore } from "./internal/adapters/persistence/queueStore.ts"
import type { Tenant } from "./Tenant.ts"

/**
 * Provides the store of Effect's `PersistedQueue`. The queue `name` is the job type `["PersistedQueue", name]`, and an
 * element is a job of at most 4 MB.
 *
 * What happens to an element depends on the handler of `take`:
 *
 * - If it succeeds, the element is completed.
 * - If it fails, the element is retried until it has used `maxAttempts`, which must be the same in every process.
 * - If it is interrupted, the element is released, and the attempt is not counted.
 * - If its process crashes or freezes, the element is delivered again after about 30 seconds. The old handler is not
 *   interrupted, and its outcome is discarded.
 *
 * Completed and failed elements remain until `PersistedQueue.layerCleanup` removes them. Using a queue under another `Tenant`
 * than that of this layer is a defect. Give a `delay` or a `timeToLive` in days, because Effect counts the months and years
 * of a `Temporal.Duration` as zero before this store sees them.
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
