/** The public types of projections. */
import type * as DateTime from "effect/DateTime"
import type * as Duration from "effect/Duration"
import type * as Effect from "effect/Effect"
import type * as Layer from "effect/Layer"
import type * as Schedule from "effect/Schedule"
import type * as Scope from "effect/Scope"
import type { SqlClient } from "effect/sql/SqlClient"
import type { BackendError } from "../../../../BackendError.ts"
import type { Tenant } from "../../../../Tenant.ts"
import type { Transaction } from "../../../../Transaction.ts"
import type * as Tuple from "../../../../Tuple.ts"
import type { InvalidOption } from "../errors/errors.ts"

/**
 * An event that a projection receives, with the tuid of its server. `cursor` is the event's cursor in that server's
 * log. It is the same in every delivery, so it can serve as an idempotency key.
 *
 * @stability unstable
 * @since 0.1.0
 * @category models
 */
export interface ProjectedEvent<Event, Tuid = Tuple.Tuple> {
  readonly tuid: Tuid
  readonly cursor: string
  readonly time: DateTime.Utc
  readonly event: Event
}

/**
 * The deletion of a server by `kill` or `purge`, which a projection's `onDelete` receives. `cursor` identifies it in
 * every delivery, but is not a cursor of a log.
 *
 * @stability unstable
 * @since 0.1.0
 * @category models
 */
export interface ProjectedDeletion<Tuid = Tuple.Tuple> {
  readonly tuid: Tuid
  readonly cursor: string
  readonly time: DateTime.Utc
}

/**
 * The options of a projection. `R` is what `onDelete` requires.
 *
 * @stability unstable
 */
export interface ProjectionOptions<R = never, Tuid = Tuple.Tuple> {
  /**
   * Deletes what the projection has derived from a killed or purged server. It runs like the handler, with the same
   * guarantee, after the server's earlier events and before those of the next server at its address. It replaces the
   * server's events that were not consumed yet. `terminate` and retention are not deletions.
   *
   * Deletions are recorded from the first time that a layer has this option until the projection is removed. A process
   * that lacks the option then fails when it reaches one.
   */
  readonly onDelete?: ((deletion: ProjectedDeletion<Tuid>) => Effect.Effect<unknown, unknown, R>) | undefined
  /**
   * Where a projection begins that is not registered yet.
   *
   * - `"start"`: at the oldest retained event.
   * - `"end"`: after the newest event.
   *
   * The default is like `"start"`, but notices if retention has already deleted events. The layer then logs a warning,
   * or fails if a projection of this name was removed.
   */
  readonly from?: "start" | "end" | undefined
  /**
   * Maximum number of events in a batch, from 1 to 10,000. Default: 256. A batch has the events that are already
   * waiting, and is smaller if they are large or after a failure.
   */
  readonly batchSize?: number | undefined
  /**
   * The delays between consecutive failures of one event in this process. The schedule's input is the error, and
   * progress restarts it. Default: exponential with jitter from 100 ms, capped at 30 seconds, without an end.
   *
   * When the schedule ends, this process logs an error and stops running the projection. It continues when an operator
   * retries, skips or resets, or when another process gets past the event.
   */
  readonly retry?: Schedule.Schedule<unknown, unknown> | undefined
  /**
   * How long this process may be unresponsive, while events are waiting, before another process takes over. It does not
   * limit the duration of a batch. At least 100 ms. Default: 3 seconds.
   */
  readonly leaseTimeout?: Duration.Input | undefined
  /** How long a closing layer waits for the current batch before it interrupts the batch. Default: 1 second. */
  readonly shutdownGrace?: Duration.Input | undefined
}

/**
 * The options of `layerProjectionSql`.
 *
 * @stability unstable
 */
export interface SqlProjectionOptions<R = never, Tuid = Tuple.Tuple> extends ProjectionOptions<R, Tuid> {
  /** Time limit for the SQL transaction of one batch, after which the batch fails. Default: 1 minute. */
  readonly timeout?: Duration.Input | undefined
}

/** The methods of a definition that run projections. */
export interface ProjectionOperations<Event, Tuid> {
  /**
   * Runs a projection: a handler that receives the events of all servers of the definition, in commit order and in
   * non-empty batches. Delivery is at least once, because the cursor is stored after the handler has succeeded, so the
   * handler must be idempotent. Each batch has its own `Scope`.
   *
   * Building the layer registers the projection under `name` (see the option `from`), or continues at its stored
   * cursor. Any number of processes may build the layer, and one of them is active. An event that fails is retried, and
   * only an operator skips it. Retention keeps the events that the projection has not consumed, until it is removed with
   * `Admin.projections.remove`.
   *
   * The layer fails with `InvalidOption` if an argument is invalid or the definition has no `events`.
   *
   * **Example** (Receiving the events of two servers)
   *
   * ```ts import.meta.vitest
   * import { Effect, Layer, Queue, Schema } from "effect"
   * import { DgenServer, MemoryBackend, Tenant } from "effect-dgen"
   *
   * class Chat extends DgenServer.Service<Chat>()("Chat", {
   *   hosted: true,
   *   state: Schema.Int,
   *   messages: { Close: DgenServer.cast() },
   *   events: Schema.String
   * }) {}
   *
   * const program = Effect.gen(function*() {
   *   const lines = yield* Queue.unbounded<string>()
   *   yield* Layer.build(Chat.layerProjection("lines", (batch) =>
   *     Queue.offerAll(lines, batch.map(({ event, tuid }) => `${tuid[0]}: ${event}`))))
   *   yield* Tenant.transact(Chat.emitTx("hello", { tuid: ["ada"] }))
   *   yield* Tenant.transact(Chat.emitTx("goodbye", { tuid: ["bob"] }))
   *   return [yield* Queue.take(lines), yield* Queue.take(lines)]
   * })
   *
   * const TestStore = Tenant.layer(["docs"]).pipe(Layer.provide(MemoryBackend.layer))
   * await Effect.runPromise(program.pipe(Effect.scoped, Effect.provide(TestStore)))
   * // => ["ada: hello", "bob: goodbye"]
   * ```
   *
   * @stability unstable
   */
  readonly layerProjection: <E = never, R = never, R2 = never>(
    name: string,
    handler: (batch: ReadonlyArray<ProjectedEvent<Event, Tuid>>) => Effect.Effect<unknown, E, R>,
    options?: ProjectionOptions<R2, Tuid>
  ) => Layer.Layer<never, InvalidOption | BackendError, Tenant | Exclude<R | R2, Scope.Scope>>
  /**
   * Like `layerProjection`, for a transaction effect. Its writes commit together with the cursor, so each event
   * takes effect exactly once. The handler must be pure, as a message handler must. A batch that exceeds the limits of
   * a transaction is split.
   *
   * @stability unstable
   */
  readonly layerProjectionTx: <E = never>(
    name: string,
    handler: (batch: ReadonlyArray<ProjectedEvent<Event, Tuid>>) => Effect.Effect<unknown, E, Transaction>,
    options?: ProjectionOptions<Transaction, Tuid>
  ) => Layer.Layer<never, InvalidOption | BackendError, Tenant>
  /**
   * Like `layerProjection`, in a transaction of Effect's `SqlClient`. The handler's statements commit together with
   * the cursor, so each event takes effect exactly once. The layer fails with a `BackendError` whose reason is
   * `InvalidArgument` unless the tenant's store is PostgreSQL and the client is connected to the same database.
   *
   * @stability unstable
   */
  readonly layerProjectionSql: <E = never, R = never, R2 = never>(
    name: string,
    handler: (batch: ReadonlyArray<ProjectedEvent<Event, Tuid>>) => Effect.Effect<unknown, E, R>,
    options?: SqlProjectionOptions<R2, Tuid>
  ) => Layer.Layer<never, InvalidOption | BackendError, Tenant | SqlClient | Exclude<R | R2, Scope.Scope>>
}
