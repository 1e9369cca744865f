/** The rules and the defaults of the options that `options.ts` documents. A missing limit or timeout is `Infinity`. */
import * as Duration from "effect/Duration"
import * as Rules from "../../../base/options/options.ts"

/** Maximum `consumeK`. A larger batch would not fit in a transaction's five-second limit. */
export const CONSUME_K_LIMIT = 1_000

/** Maximum value of each host limit. The limits count fibers or cached states, so a larger value is a mistake. */
const MAX_HOST_LIMIT = 1_000_000

/** The shortest `heartbeatTimeout` that a host accepts. */
export const MIN_HEARTBEAT_TIMEOUT_MILLIS = 100

/**
 * The crashes at which a host dead-letters a call, unless its threshold is lower. The default restart delays between them
 * add up to at most 750 ms, so the caller learns of it well within the default timeout.
 */
export const MAX_CALL_CRASHES = 5

/** Default retention of idempotency records. It is longer than senders usually keep retrying. */
export const DEFAULT_IDEMPOTENCY_RETENTION_MILLIS = Duration.toMillis("24 hours")

const { boolean, duration, integer, optional, positiveDuration } = Rules

/** The default is shorter than process supervisors usually wait before they kill a process. */
const shutdownGrace = optional(duration, Duration.toMillis("10 seconds"))

export const START_RULES = {
  consumeK: optional(integer(1, CONSUME_K_LIMIT), 1),
  deadLetterThreshold: optional(Rules.limit, Infinity),
  lockTimeoutMillis: optional(positiveDuration, Infinity),
  shutdownGraceMillis: shutdownGrace,
  actionTimeoutMillis: optional(positiveDuration, Infinity),
  // The default is longer than a typical rolling deployment.
  undecodableGraceMillis: optional(duration, Duration.toMillis("10 minutes")),
  consume: optional(boolean, true),
  reset: optional(boolean, false),
  cache: optional(boolean, true),
  restart: optional(Rules.schedule)
}

export const HOST_RULES = {
  ...START_RULES,
  concurrency: optional(integer(1, MAX_HOST_LIMIT), 512),
  maxActions: optional(integer(1, MAX_HOST_LIMIT), 10_000),
  maxLocked: optional(integer(1, MAX_HOST_LIMIT), 1_000),
  maxResident: optional(integer(0, MAX_HOST_LIMIT), 10_000),
  maxCacheBytes: optional(integer(0, Number.MAX_SAFE_INTEGER)),
  idleTimeToLiveMillis: optional(positiveDuration, Duration.toMillis("5 minutes")),
  heartbeatTimeoutMillis: optional(Rules.finiteDuration(MIN_HEARTBEAT_TIMEOUT_MILLIS), 2_000)
}

/** The default number of concurrent durable actions per tag. */
export const DURABLE_CONCURRENCY = 64

/** Each concurrent durable action holds a lease that must be renewed, so their number is limited. */
export const DURABLE_RULES = { concurrency: optional(integer(1, 10_000), DURABLE_CONCURRENCY), shutdownGrace }

/** Tells where an option belongs that was given to a definition or a behaviour. */
export const RUN_OPTION_PLACES = {
  "in layerHost, layer or start": Rules.namesOf(START_RULES).filter((name) => Rules.namesOf(HOST_RULES).includes(name)),
  "in layerHost": Rules.namesOf(HOST_RULES)
}

/** The messages, of the compiler and at run time, for a method that is called on the class of a definition by mistake. */
export const MISPLACED = {
  callTx: "callTx is a method of the behaviour, not of the class: call it on the result of .behaviour(...)",
  call: "call is a method of a client, not of the class: yield* .client(...) first",
  cast: "cast is a method of a client, not of the class: yield* .client(...) first, or use castTx"
} as const
