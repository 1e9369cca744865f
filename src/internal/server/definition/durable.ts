/**
 * The public types of durable actions, which are stored in a transactional outbox until they have run. `DgenServer`
 * exports them.
 */
import type * as Duration from "effect/Duration"
import type * as Effect from "effect/Effect"
import * as Predicate from "effect/Predicate"
import type * as Result from "effect/Result"
import type * as Schedule from "effect/Schedule"
import type { Transaction } from "../../../Transaction.ts"
import type * as Tuple from "../../../Tuple.ts"
import type { InvalidOption, InvalidPayload } from "./errors.ts"

export const DurableTypeId = "~effect-dgen/DgenServer/Durable"

/** A durable action with any payload. */
export interface AnyDurable {
  readonly [DurableTypeId]: DurableOptions
}

/**
 * The definition of a durable action. Create it with `DgenServer.durable`.
 *
 * @since 0.1.0
 * @category models
 */
export interface Durable<out Payload> extends AnyDurable {
  readonly payload: Payload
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
   * Default: exponential, from 1 second up to 5 minutes, without end.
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
export const getDurableOptions = (action: unknown): DurableOptions | undefined =>
  Predicate.hasProperty(action, DurableTypeId) ? action[DurableTypeId] as DurableOptions : undefined

/** The tags of the durable actions in `A`. */
export type DurableTag<A> = {
  readonly tags: { [T in keyof A]: A[T] extends AnyDurable ? T : never }[keyof A] & string
}["tags"]

/**
 * The second argument of a durable action's handler:
 *
 * - `id`: the action's unique id, which is the same on every attempt.
 * - `tuid`: the tuid of the server that requested the action.
 * - `attempt`: the attempt number, starting at 1.
 *
 * @since 0.1.0
 * @category models
 */
export interface DurableContext {
  readonly id: string
  readonly tuid: Tuple.Tuple
  readonly attempt: number
}

/**
 * Where a durable action is: it waits for its turn or its next attempt, it runs, it has run, or it is dead: it failed as
 * often as it may, and is set aside until somebody puts it back or removes it.
 *
 * @since 0.1.0
 * @category models
 */
export type DurableState = "pending" | "running" | "finished" | "dead"

/**
 * How many durable actions of a definition's servers are in each state.
 *
 * @since 0.1.0
 * @category models
 */
export type DurableCounts = { readonly [S in DurableState]: number }

/**
 * A durable action as a list shows it. `payload` is as its schema has it, or why it cannot be read; `error` is what the last
 * attempt failed with, empty if it did not. Times are milliseconds since 1970: of one that waits behind others, `dueMillis`
 * is `undefined`.
 *
 * @since 0.1.0
 * @category models
 */
export interface DurableAction<out Tag extends string, out Payload> {
  readonly id: string
  /** Empty where the action cannot be read. */
  readonly tuid: Tuple.Tuple
  readonly tag: Tag
  readonly payload: Result.Result<Payload, InvalidPayload>
  readonly state: DurableState
  readonly attempts: number
  readonly error: string
  readonly dueMillis: number | undefined
  readonly endedMillis: number | undefined
}

/**
 * A page of durable actions. `next` is where the following page begins; `undefined` after the last one.
 *
 * @since 0.1.0
 * @category models
 */
export interface DurablePage<out Action> {
  readonly actions: ReadonlyArray<Action>
  readonly next: string | undefined
}

/**
 * Which durable actions a page shows: those of one state, or all; 1 to 1,000 of them, 100 if `limit` is absent, after the
 * page whose `next` is `after`.
 *
 * @since 0.1.0
 * @category models
 */
export interface DurableListOptions {
  readonly state?: DurableState | undefined
  readonly limit?: number | undefined
  readonly after?: string | undefined
}

/**
 * What a program can ask of the durable actions of a definition's servers: transaction effects.
 *
 * @since 0.1.0
 * @category models
 */
export interface DurableActions<Action> {
  /** How many there are in each state. Those that have run are kept for an hour. */
  readonly counts: Effect.Effect<DurableCounts, never, Transaction>
  /**
   * A page of them: by their tags, first what is its server's turn or has ended, then what waits behind that, server by
   * server, in its order.
   */
  readonly list: (options?: DurableListOptions) => Effect.Effect<DurablePage<Action>, InvalidOption, Transaction>
  /**
   * Puts a dead one back, with no attempt behind it: behind all that its server has waiting. Succeeds with whether there was
   * one.
   */
  readonly requeueDead: (id: string) => Effect.Effect<boolean, InvalidOption, Transaction>
  /** Removes dead ones, 1,000 at the most; succeeds with how many. Repeat it until that is 0. */
  readonly purgeDead: (
    options?: { readonly limit?: number | undefined }
  ) => Effect.Effect<number, InvalidOption, Transaction>
}

/**
 * Options of `layerDurable`.
 *
 * @since 0.1.0
 * @category models
 */
export interface DurableWorkerOptions {
  /** Maximum number of durable actions that run concurrently. Actions of the same server never overlap. Default: 64. */
  readonly concurrency?: number | undefined
  /** Time that running actions have to finish when the layer's scope closes. Default: 10 seconds. */
  readonly shutdownGrace?: Duration.Input | undefined
}
