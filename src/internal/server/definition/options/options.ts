/**
 * The option types for starting servers, hosting them, addressing them and setting timers. `DgenServer` exports them.
 */
import type * as DateTime from "effect/DateTime"
import type * as Duration from "effect/Duration"
import type * as Schedule from "effect/Schedule"
import type * as Tuple from "../../../../Tuple.ts"
import type { CronExpressionOptions } from "../../../base/recurrence/cronExpression.ts"
import type { MissedPolicy } from "../../../base/recurrence/missed.ts"

/**
 * Options for running a server in this process.
 *
 * @since 0.1.0
 * @category models
 */
export interface Options {
  /** Whether this process consumes the queue. If `false`, the handle only sends messages. Default: `true`. */
  readonly consume?: boolean | undefined
  /**
   * Whether to replace an existing state with the result of `init`. That fails the calls of workflows that wait for a
   * `replyTo`. Default: `false`.
   */
  readonly reset?: boolean | undefined
  /**
   * Number of failed delivery attempts after which a message is dead-lettered. Default: `Infinity`, which retries
   * forever, except that the first crash of a locked handler dead-letters its message. A message whose handler is
   * impure is not retried: with any finite threshold, it is dead-lettered at once.
   */
  readonly deadLetterThreshold?: number | undefined
  /**
   * Maximum number of queued messages per transaction, from 1 to 1,000. Calls do not run inline if it is above 1.
   * Default: 1 for a started server. A host handles all waiting messages together, with the same results as with 1.
   *
   * The messages of a batch share one clock reading and one commit, and a handler runs again if a later message of its
   * batch fails. Above 1, actions get the state at the end of the batch as `context.state`.
   */
  readonly consumeK?: number | undefined
  /**
   * How long a lock can be held, including any reruns. The lock is then broken, the handler is interrupted, and
   * its message is requeued with a failed delivery attempt. Default: `Infinity`. With the default, a process that
   * crashes while holding the lock blocks the queue until an operator unlocks the server.
   */
  readonly lockTimeout?: Duration.Input | undefined
  /**
   * How long an undecodable message (an unknown tag, or a payload with a different schema) stays at the head of the
   * queue, so that another version of the application can handle it. The period starts when the message is first seen,
   * and later messages are blocked during it. Afterwards the message is treated as if its handler had crashed. A message
   * with a field that is newer than this version's schema waits as long, and then becomes a dead letter. Default:
   * 10 minutes.
   */
  readonly undecodableGrace?: Duration.Input | undefined
  /** Whether to cache the state in memory until another process changes it. Default: `true`. */
  readonly cache?: boolean | undefined
  /**
   * The backoff for restarting the consumer after a crash. A commit resets it, and so does dead-lettering or removing
   * the message that crashed. Default: exponential with jitter, from 50 ms up to 30 seconds.
   * After a failure of the store, the delay is at most a minute.
   */
  readonly restart?: Schedule.Schedule<unknown, unknown> | undefined
  /**
   * Total time that running actions and locked handlers have to finish when the scope closes or the handle stops. They
   * are then interrupted, and a message that holds the lock is requeued. Default: 10 seconds.
   *
   * The handle ends at most one second and one transaction later, unless code blocks the event loop. Uninterruptible
   * code keeps running, but its result is not written. An action that has not started by then still starts, and is
   * interrupted as soon as it suspends.
   */
  readonly shutdownGrace?: Duration.Input | undefined
  /**
   * Timeout for one action or one run of the dead-letter handler. A handler that exceeds it is interrupted and counts
   * as crashed. Default: `Infinity`. A warning is logged after 30 seconds.
   */
  readonly actionTimeout?: Duration.Input | undefined
}

/**
 * Options for hosting a definition's servers in this process.
 *
 * @since 0.1.0
 * @category models
 */
export interface HostOptions extends Omit<Options, "consume" | "reset"> {
  /**
   * Number of failed delivery attempts after which any message is dead-lettered, or `Infinity`. With a finite threshold, a
   * message whose handler is impure is dead-lettered at once.
   *
   * A call is dead-lettered after five crashes of its handler, or of the `init` that it causes, even if the threshold is
   * higher. Only an explicit `Infinity` switches that off. Without this option:
   *
   * - A message is dead-lettered after the first crash of its locked handler, as with `Infinity`.
   * - A cast that crashes, and a message that is impure or undecodable, block their server until you fix or remove them.
   * - A message whose lock is broken is requeued without limit.
   */
  readonly deadLetterThreshold?: number | undefined
  /**
   * The backoff for running a server again after a crash. A commit resets it, and so does dead-lettering or removing
   * the message that crashed. If the schedule ends, the host waits one minute and starts the schedule again. Default:
   * exponential with jitter, from 50 ms up to 30 seconds. The default retries a crashing call at once if it is a second
   * old, unless `deadLetterThreshold` is set to `Infinity`.
   * With a schedule of your own, callers can time out before its fifth crash.
   * After a failure of the store, the delay is at most a minute.
   */
  readonly restart?: Schedule.Schedule<unknown, unknown> | undefined
  /**
   * Maximum number of servers whose batch transactions this host runs concurrently. A server that waits in an action,
   * a locked handler or a dead-letter handler does not count. Default: 512.
   */
  readonly concurrency?: number | undefined
  /**
   * Number of running actions and dead-letter handlers at which the host stops taking messages until one finishes.
   * Batches that have already started still run their actions. An action does not count while it waits for the reply
   * to a call. Default: 10,000.
   */
  readonly maxActions?: number | undefined
  /**
   * How long this host's heartbeat can be missing before other hosts take over its servers. It must be finite and at
   * least 100 ms, and should exceed the longest time for which the process blocks its event loop. If the hosts of one
   * tenant layer have different values, the longest applies to all of them. Default: 2 seconds.
   */
  readonly heartbeatTimeout?: Duration.Input | undefined
  /** Maximum number of concurrent locked handlers. At the limit, messages that can lock wait. Default: 1,000. */
  readonly maxLocked?: number | undefined
  /** How long the state of an idle server stays cached in memory, even after a purge. Default: 5 minutes. */
  readonly idleTimeToLive?: Duration.Input | undefined
  /** Maximum number of idle servers whose state is cached in memory. Default: 10,000. */
  readonly maxResident?: number | undefined
  /**
   * The budget for all caches of the process, in estimated bytes of memory. Default: up to a quarter of the heap's
   * limit (`--max-old-space-size`), and at most 256,000,000. It covers:
   *
   * - the states of hosts, guests, started servers and `callTx`
   * - suspended workflow runs
   * - pages of followed event logs
   * - values read from SQLite
   *
   * All definitions, tenants and backends share it, and the least recently used data is dropped first. If the open
   * layers of a process have different values, the smallest applies.
   */
  readonly maxCacheBytes?: number | undefined
}

/**
 * Selects one server of a definition. `tuid` defaults to `[name]`.
 *
 * @since 0.1.0
 * @category models
 */
export interface Address<out Tuid = Tuple.Tuple> {
  readonly tuid?: Tuid | undefined
}

/**
 * Selects one server of a hosted definition. There is no default tuid.
 *
 * @since 0.1.0
 * @category models
 */
export interface HostedAddress<out Tuid = Tuple.Tuple> {
  readonly tuid: Tuid
}

/** The trailing address argument. It is optional only if the definition has the default tuid `[name]`. */
export type AddressArgs<NeedsTuid extends boolean, Tuid> = NeedsTuid extends true ? [address: HostedAddress<Tuid>]
  : [address?: Address<Tuid>]

/** The first elements of a tuid, at least one. */
export type TuidPrefix<Tuid> = Tuid extends readonly [infer First, ...infer Rest]
  ? readonly [First] | readonly [First, ...Extract<TuidPrefix<Rest>, ReadonlyArray<unknown>>]
  : Tuid

/**
 * Options of a timer. Specify exactly one of:
 *
 * - `delay`: fires once after this duration.
 * - `at`: fires once at this time.
 * - `every`: repeats with this period, which must be at least one second. It starts at `first`, which defaults to one
 *   period from now.
 * - `cron`: repeats according to a cron expression, evaluated in `timeZone` (default: UTC). The options
 *   are the same as those of a job schedule.
 *
 * A number in `at` or `first` is in milliseconds since 1970. A time fails with `InvalidOption` if it is over 20 years ago, but
 * within 20 years of now when read as seconds. That includes `new Date(seconds)`, but no string. A string must name a real
 * day, and begin with its year or name its month, so `"04.03.2030"` and `"2030-02-30"` fail too. Without a zone, it is in UTC.
 *
 * `missed` controls the occurrences that passed while no process ran the server. `"latest"` (the default) fires the
 * most recent one. `"skip"` drops every occurrence that is more than a minute late. A repeating timer has at most
 * one unhandled message: an occurrence that is due while that message is queued or holds the lock sends nothing.
 *
 * `id` is a string of 1 to 256 bytes, and defaults to a unique id. Only a timer that fires once can have an
 * `idempotencyKey`.
 *
 * The message of a repeating timer can have 3,000,000 bytes. After a change of the clock, a timer can be up to a minute
 * late. If a wrong clock has set a repeating timer too far ahead, the hosts repair it over time.
 *
 * `ifExists` applies if a timer with this `id` is pending, or has fired and its message has not been handled yet. A
 * dead letter counts as unhandled until it is removed.
 *
 * - `"replace"`, the default, replaces that timer and discards its message.
 * - `"ignore"` changes nothing, even if the message or the schedule differs. Use it for a timer that is set at every
 *   start.
 *
 * @since 0.1.0
 * @category models
 */
export type TimerOptions =
  & { readonly id?: string | undefined; readonly ifExists?: "replace" | "ignore" | undefined }
  & (
    | { readonly delay: Duration.Input; readonly idempotencyKey?: string | undefined }
    | { readonly at: DateTime.DateTime.Input; readonly idempotencyKey?: string | undefined }
    | {
      readonly every: Duration.Input
      readonly first?: DateTime.DateTime.Input | undefined
      readonly missed?: MissedPolicy | undefined
      readonly idempotencyKey?: never
    }
    | CronExpressionOptions & { readonly missed?: MissedPolicy | undefined; readonly idempotencyKey?: never }
  )
