/**
 * Detects impure transaction bodies. With `layer`, every body with application code runs twice on the same snapshot. If
 * the two runs write different data, the transaction dies with `ImpureTransaction`, which describes the difference. This
 * covers `Tenant.transact` and server handlers, whose results are written by their transactions. For a queued message, it
 * counts as a crash of the handler.
 *
 * A server's state is frozen in every mode, except for its byte arrays and the instances of classes that are not schema
 * classes. Strict mode compares those with their earlier contents. Code that has mutated one in place dies with
 * `DgenServer.StateChanged`, because the mutation would be lost.
 *
 * A workflow's execution ends with a defect in these cases:
 *
 * - Outside an activity, its function awaits a promise or a callback, or takes an id or random bytes from `crypto` or
 *   `SecureRandom`, or uses the store.
 * - The rounds of a loop derive one idempotency key, or it awaits a deferred again after a step.
 * - It executes a child's key with another payload, or loops without ever waiting.
 * - It uses the name of an activity or a sleep twice, as in a loop or with `Effect.retry` around an activity. A replay,
 *   `Activity.retry`, and a second use after a timeout or a race has cancelled the first are allowed.
 *
 * Use strict mode only in tests, because it doubles the work. It detects only differences that actually occur: a body
 * that reads external state and gets the same value twice passes.
 *
 * @since 0.1.0
 */
import * as Layer from "effect/Layer"
import { StrictMode } from "../internal/store/transaction/guards/strictMode.ts"

export { ImpureTransaction } from "../internal/store/transaction/guards/strictMode.ts"

/**
 * Enables strict mode for the layers and effects that it is provided to.
 *
 * **Example** (Detecting a transaction body with a side effect)
 *
 * ```ts import.meta.vitest
 * import { Effect, Layer } from "effect"
 * import { MemoryBackend, Tenant, Transaction } from "effect-dgen"
 * import { StrictMode } from "effect-dgen/testing"
 *
 * let runs = 0
 * const impure = Effect.suspend(() => Transaction.set(["runs"], Uint8Array.of(++runs)))
 *
 * const program = Effect.exit(Tenant.transact(impure)).pipe(
 *   Effect.map((exit) => exit._tag),
 *   Effect.provide(Tenant.layer(["docs"]).pipe(Layer.provide(MemoryBackend.layer))),
 *   Effect.provide(StrictMode.layer)
 * )
 *
 * await Effect.runPromise(program)
 * // => "Failure"
 * ```
 *
 * @since 0.1.0
 * @category layers
 */
export const layer: Layer.Layer<never> = Layer.succeed(StrictMode, true)
