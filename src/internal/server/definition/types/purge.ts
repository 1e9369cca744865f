/** The public types of `purge`. */
import type * as Effect from "effect/Effect"
import type { BackendError } from "../../../../BackendError.ts"
import type { Tenant } from "../../../../Tenant.ts"
import type * as Tuple from "../../../../Tuple.ts"
import type { InvalidOption } from "../errors/errors.ts"
import type { TuidPrefix } from "../options/options.ts"

/**
 * Selects the servers to purge.
 *
 * @since 0.1.0
 * @category models
 */
export interface PurgeOptions<Tuid = Tuple.Tuple> {
  /** Selects the tuids that equal or start with these elements. It must have at least one element. */
  readonly prefix: TuidPrefix<Tuid>
}

/** The part of a service class that erases servers. */
export interface PurgeMethod<Tuid> {
  /**
   * Permanently deletes everything that is stored for the servers under a tuid prefix, including servers that have no
   * state, and returns their number. Unlike `kill`, it also deletes durable actions, and waits until events are
   * deleted. Waiting calls fail with `ServerKilled`, and later messages create new servers. Its time grows with
   * the number of idempotency keys that the whole definition retains.
   *
   * It runs its own transactions and needs no host. If it fails or is interrupted, run it again. Fails with
   * `InvalidOption`, and deletes nothing, if `prefix` is missing, is empty or does not match the `tuid` schema.
   *
   * **Example** (Erasing a customer)
   *
   * ```ts import.meta.vitest
   * import { Effect, Layer, Schema } from "effect"
   * import { DgenServer, MemoryBackend, Tenant } from "effect-dgen"
   *
   * class Ticket extends DgenServer.Service<Ticket>()("Ticket", {
   *   hosted: true,
   *   state: Schema.Array(Schema.String),
   *   messages: { Comment: DgenServer.cast({ payload: Schema.String }) }
   * }) {}
   *
   * const program = Effect.gen(function*() {
   *   for (const tuid of [["ada", 1], ["ada", 2], ["bob", 1]]) {
   *     yield* (yield* Ticket.client({ tuid })).cast("Comment", "Please call me")
   *   }
   *   return yield* Ticket.purge({ prefix: ["ada"] })
   * })
   *
   * const TestStore = Tenant.layer(["docs"]).pipe(Layer.provide(MemoryBackend.layer))
   * await Effect.runPromise(Effect.provide(program, TestStore))
   * // => 2
   * ```
   */
  readonly purge: (options: PurgeOptions<Tuid>) => Effect.Effect<number, InvalidOption | BackendError, Tenant>
}
