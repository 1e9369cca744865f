/**
 * The public types of durable actions, which are stored in a transactional outbox until they have run. `DgenServer`
 * exports them.
 */
import type * as Duration from "effect/Duration"
import * as Predicate from "effect/Predicate"
import type * as Schedule from "effect/Schedule"
import type * as Schema from "effect/Schema"
import type * as Tuple from "../../../../Tuple.ts"

export const DurableTypeId = "~effect-dgen/DgenServer/Durable"

/** A durable action with any payload. */
export interface AnyDurable {
  readonly [DurableTypeId]: DurableDefinition
}

/** The validated options of a durable action. */
export interface DurableDefinition extends DurableOptions {
  readonly success: Schema.Codec<any, any, never, never> | undefined
  readonly onEnd: string | undefined
}

/**
 * The definition of a durable action. Create it with `DgenServer.durable`.
 *
 * @since 0.1.0
 * @category models
 */
export interface Durable<out Payload, out Success = undefined, out OnEnd = undefined> extends AnyDurable {
  readonly payload: Payload
  readonly success: Success
  readonly onEnd: OnEnd
}

/**
 * The retry and lease options of a durable action.
 *
 * @since 0.1.0
 * @category models
 */
export interface DurableOptions {
  /**
   * The backoff between attempts. Its input is the handler's error. When the schedule ends, the action is dead.
   * Default: exponential with jitter, from 1 second up to 5 minutes, without end. A handler overrides it with
   * `Jobs.PermanentFailure` or `Jobs.RetryAfter`. If the process crashes, the schedule can end the action only from the
   * fifth crash in a row.
   */
  readonly retry?: Schedule.Schedule<unknown, unknown> | undefined
  /**
   * Number of attempts after which the action is dead. An attempt whose process crashed also counts. Default:
   * `Infinity`.
   */
  readonly maxAttempts?: number | undefined
  /**
   * How long the process that runs the action can miss heartbeats before another process retries the action. This does
   * not limit the handler's run time: a live process keeps renewing the lease. Default: 30 seconds. Minimum: 100 ms.
   */
  readonly leaseTimeout?: Duration.Input | undefined
}

/** Returns the options of a durable action, or `undefined` if `action` is not durable. */
export const getDurableOptions = (action: unknown): DurableDefinition | undefined =>
  Predicate.hasProperty(action, DurableTypeId) ? action[DurableTypeId] as DurableDefinition : undefined

/** The tags of the durable actions in `A`. */
export type DurableTag<A> = {
  readonly tags: { [T in keyof A]: A[T] extends AnyDurable ? T : never }[keyof A] & string
}["tags"]

/**
 * The second argument of a durable action's handler:
 *
 * - `id`: the action's unique id, which is the same on every attempt, and after a restore.
 * - `tuid`: the tuid of the server that requested the action.
 * - `attempt`: the attempt number, starting at 1.
 * - `stopSignal`: aborted when the process starts to shut down. A handler that then fails with the signal's `reason` uses no
 *   attempt, and another process runs the action. One that returns has finished it.
 *
 * @since 0.1.0
 * @category models
 */
export interface DurableContext<out Tuid = Tuple.Tuple> {
  readonly id: string
  readonly tuid: Tuid
  readonly attempt: number
  readonly stopSignal: AbortSignal
}

/** Options of `layerDurable`. */
export interface DurableWorkerOptions {
  /** Maximum number of durable actions with one tag that run at once. Actions of the same server never overlap. Default: 64. */
  readonly concurrency?: number | undefined
  /** Time that running actions have to finish when the layer's scope closes. Default: 10 seconds. */
  readonly shutdownGrace?: Duration.Input | undefined
}
