/**
 * Validates the arguments for starting, hosting, listing and calling servers, because untyped callers can pass
 * anything. Validation runs before any other work, and each error names the definition.
 */
import * as Duration from "effect/Duration"
import * as Effect from "effect/Effect"
import * as Predicate from "effect/Predicate"
import * as Schedule from "effect/Schedule"
import type * as Tuple from "../../Tuple.ts"
import { formatValue } from "../diagnostics/formatValue.ts"
import { validateFilterOptions } from "../encoding/filterOptions.ts"
import { durationToMillis } from "../encoding/timeInput.ts"
import { MAX_CALL_TIMEOUT_MILLIS } from "../tenant/limits.ts"
import type { DurableWorkerOptions } from "./definition/durable.ts"
import { InvalidOption, InvalidTuid } from "./definition/errors.ts"
import * as Model from "./definition/model.ts"
import type { Address, HostOptions, Options } from "./definition/options.ts"
import type { ListQuery } from "./lifecycle/list.ts"
import { validateTuid } from "./storage/layout.ts"

/** Default timeout of a call, the same as in Erlang. */
const DEFAULT_CALL_TIMEOUT = Duration.seconds(5)

/** Default `undecodableGrace`. It is longer than a typical rolling deployment. */
const DEFAULT_UNDECODABLE_GRACE = Duration.minutes(10)

/** Maximum `consumeK`. A larger batch would not fit in a transaction's five-second limit. */
export const CONSUME_K_LIMIT = 1_000

/** Default `shutdownGrace`. It is shorter than process supervisors usually wait before they kill a process. */
const DEFAULT_SHUTDOWN_GRACE = Duration.seconds(10)

type StartOptions = Options & { readonly tuid: Tuple.Tuple }

const invalid = (server: string, option: string, problem: string) =>
  Effect.fail(new InvalidOption({ server, option, problem }))

/** Validates the options of `start` and `layer`, and applies the defaults. */
export const checkStartOptions = (
  server: string,
  options: StartOptions
): Effect.Effect<Model.Options, InvalidOption> => {
  if (!Predicate.isObject(options)) return invalid(server, "options", `must be an object, not ${formatValue(options)}`)
  const { consumeK = 1, deadLetterThreshold = Infinity, lockTimeout = Duration.infinity } = options
  if (!Number.isInteger(consumeK) || consumeK < 1 || consumeK > CONSUME_K_LIMIT) {
    return invalid(server, "consumeK", `must be an integer from 1 to ${CONSUME_K_LIMIT}, not ${formatValue(consumeK)}`)
  }
  if (deadLetterThreshold !== Infinity && (!Number.isInteger(deadLetterThreshold) || deadLetterThreshold < 1)) {
    const actual = formatValue(deadLetterThreshold)
    return invalid(server, "deadLetterThreshold", `must be a positive integer or Infinity, not ${actual}`)
  }
  const lockTimeoutMillis = durationToMillis(lockTimeout)
  if (!(lockTimeoutMillis > 0)) {
    return invalid(server, "lockTimeout", `must be a positive duration, not ${formatValue(lockTimeout)}`)
  }
  const { actionTimeout = Duration.infinity, shutdownGrace = DEFAULT_SHUTDOWN_GRACE } = options
  const shutdownGraceMillis = durationToMillis(shutdownGrace)
  if (!(shutdownGraceMillis >= 0)) {
    return invalid(server, "shutdownGrace", `must be a duration, not ${formatValue(shutdownGrace)}`)
  }
  const actionTimeoutMillis = durationToMillis(actionTimeout)
  if (!(actionTimeoutMillis > 0)) {
    return invalid(server, "actionTimeout", `must be a positive duration, not ${formatValue(actionTimeout)}`)
  }
  const { undecodableGrace = DEFAULT_UNDECODABLE_GRACE } = options
  const undecodableGraceMillis = durationToMillis(undecodableGrace)
  if (!(undecodableGraceMillis >= 0)) {
    return invalid(server, "undecodableGrace", `must be a non-negative duration, not ${formatValue(undecodableGrace)}`)
  }
  for (const option of ["consume", "reset", "cache"] as const) {
    const value: unknown = options[option]
    if (value !== undefined && typeof value !== "boolean") {
      return invalid(server, option, `must be true or false, not ${formatValue(value)}`)
    }
  }
  if (options.restart !== undefined && !Schedule.isSchedule(options.restart)) {
    return invalid(server, "restart", `must be a Schedule, not ${formatValue(options.restart)}`)
  }
  return Effect.succeed({
    tuid: options.tuid,
    consume: options.consume ?? true,
    reset: options.reset ?? false,
    consumeK,
    cache: options.cache ?? true,
    deadLetterThreshold,
    lockTimeoutMillis,
    undecodableGraceMillis,
    restart: options.restart,
    shutdownGraceMillis,
    actionTimeoutMillis
  })
}

/** Default limits of a host: running batches, actions and locked handlers, and cached idle servers. */
const HOST_DEFAULTS = { concurrency: 512, maxActions: 10_000, maxLocked: 1_000, maxResident: 10_000 }

/** Maximum value of each host limit. The limits count fibers or cached states, so a larger value is a mistake. */
const MAX_HOST_OPTION = 1_000_000

const DEFAULT_IDLE_TIME_TO_LIVE = Duration.minutes(5)

const DEFAULT_HEARTBEAT_TIMEOUT = Duration.seconds(2)

/** Validates the options of `layerHost` and applies the defaults. */
export const checkHostOptions = (
  server: string,
  input: HostOptions | undefined
): Effect.Effect<Model.HostOptions, InvalidOption> => {
  const options: HostOptions = input ?? {}
  if (!Predicate.isObject(input ?? {})) {
    return invalid(server, "options", `must be an object, not ${formatValue(input)}`)
  }
  const limits = { ...HOST_DEFAULTS }
  for (const option of ["concurrency", "maxActions", "maxLocked", "maxResident"] as const) {
    const value = options[option] ?? HOST_DEFAULTS[option]
    const min = option === "maxResident" ? 0 : 1
    if (!Number.isInteger(value) || value < min || value > MAX_HOST_OPTION) {
      return invalid(server, option, `must be an integer from ${min} to ${MAX_HOST_OPTION}, not ${formatValue(value)}`)
    }
    limits[option] = value
  }
  for (const option of ["consume", "reset", "tuid"]) {
    if (option in options) return invalid(server, option, "is not supported by layerHost; remove it")
  }
  const { idleTimeToLive = DEFAULT_IDLE_TIME_TO_LIVE } = options
  const idleTimeToLiveMillis = durationToMillis(idleTimeToLive)
  if (!(idleTimeToLiveMillis > 0)) {
    return invalid(server, "idleTimeToLive", `must be a positive duration, not ${formatValue(idleTimeToLive)}`)
  }
  const { heartbeatTimeout = DEFAULT_HEARTBEAT_TIMEOUT } = options
  const heartbeatTimeoutMillis = durationToMillis(heartbeatTimeout)
  if (!(heartbeatTimeoutMillis >= Model.MIN_HEARTBEAT_TIMEOUT_MILLIS && heartbeatTimeoutMillis < Infinity)) {
    const expected = `a finite duration of at least ${Model.MIN_HEARTBEAT_TIMEOUT_MILLIS} ms`
    return invalid(server, "heartbeatTimeout", `must be ${expected}, not ${formatValue(heartbeatTimeout)}`)
  }
  return Effect.map(
    checkStartOptions(server, { ...options, tuid: [server] }),
    (validated) => ({ ...validated, ...limits, idleTimeToLiveMillis, heartbeatTimeoutMillis })
  )
}

/** Default number of concurrent durable actions. */
const DEFAULT_DURABLE_CONCURRENCY = 64

/** Maximum number of concurrent durable actions. Each one holds a lease that must be renewed. */
const MAX_DURABLE_CONCURRENCY = 10_000

/** Validates the options of `layerDurable` and applies the defaults. */
export const checkDurableWorkerOptions = (
  server: string,
  options: DurableWorkerOptions | undefined = {}
): Effect.Effect<Required<DurableWorkerOptions>, InvalidOption> => {
  if (!Predicate.isObject(options)) return invalid(server, "options", `must be an object, not ${formatValue(options)}`)
  const { concurrency = DEFAULT_DURABLE_CONCURRENCY, shutdownGrace = DEFAULT_SHUTDOWN_GRACE }: DurableWorkerOptions =
    options
  if (!Number.isInteger(concurrency) || concurrency < 1 || concurrency > MAX_DURABLE_CONCURRENCY) {
    const range = `from 1 to ${MAX_DURABLE_CONCURRENCY}`
    return invalid(server, "concurrency", `must be an integer ${range}, not ${formatValue(concurrency)}`)
  }
  if (!(durationToMillis(shutdownGrace) >= 0)) {
    return invalid(server, "shutdownGrace", `must be a duration, not ${formatValue(shutdownGrace)}`)
  }
  return Effect.succeed({ concurrency, shutdownGrace })
}

/** Default and maximum number of tuids per page. */
const DEFAULT_PAGE_SIZE = 100
const MAX_PAGE_SIZE = 1_000

/** Validates the options of `list` and applies the defaults. */
export const checkListOptions = (server: string, options: unknown = {}): Effect.Effect<ListQuery, InvalidOption> => {
  if (!Predicate.isObject(options)) return invalid(server, "options", `must be an object, not ${formatValue(options)}`)
  const { cursor, limit = DEFAULT_PAGE_SIZE, prefix } = options as Record<string, unknown>
  if (!Number.isInteger(limit) || (limit as number) < 1 || (limit as number) > MAX_PAGE_SIZE) {
    return invalid(server, "limit", `must be an integer from 1 to ${MAX_PAGE_SIZE}, not ${formatValue(limit)}`)
  }
  for (const [option, value] of [["prefix", prefix], ["cursor", cursor]] as const) {
    const problem = value === undefined ? undefined : validateTuid(value)
    if (problem !== undefined) return invalid(server, option, `must be a tuple: ${problem}`)
  }
  return Effect.succeed({ prefix, cursor, limit } as ListQuery)
}

/** Fails unless `behaviour` was created for `definition`. */
export const checkBehaviour = (
  definition: Model.Definition,
  behaviour: Model.Behaviour
): Effect.Effect<void, InvalidOption> =>
  (behaviour as Model.Behaviour | null | undefined)?.definition === definition
    ? Effect.void
    : invalid(definition.name, "behaviour", `must be created with ${definition.name}.behaviour`)

/** Validates the `timeout` option of a call and returns it in milliseconds. */
export const checkCallTimeout = (
  server: string,
  options: { readonly timeout?: Duration.Input | undefined }
): Effect.Effect<number, InvalidOption> => {
  if (!Predicate.isObject(options)) {
    return invalid(server, "timeout", `must be passed in an options object, not as ${formatValue(options)}`)
  }
  const { timeout = DEFAULT_CALL_TIMEOUT } = options
  const millis = durationToMillis(timeout)
  return millis > 0 && millis <= MAX_CALL_TIMEOUT_MILLIS
    ? Effect.succeed(millis)
    : invalid(server, "timeout", `must be a positive duration of at most 24 hours, not ${formatValue(timeout)}`)
}

/** Returns the validated tuid of an address. The default is `[name]`. */
export const resolveTuid = (
  definition: Model.Definition,
  address: Address | undefined
): Effect.Effect<Tuple.Tuple, InvalidTuid> => {
  const { hosted, name } = definition
  const tuid = resolveTuidUnchecked(definition, address)
  const problem = validateTuid(tuid, hosted)
  return problem === undefined ? Effect.succeed(tuid) : Effect.fail(new InvalidTuid({ server: name, problem }))
}

/**
 * Like `resolveTuid`, but without validation. A malformed address must not select the default server, so this function
 * returns an invalid tuid for it, and the tuid is rejected when it is used. An address is malformed if it is not an
 * object, or if it has no tuid but has an unknown option. For a hosted server, `tuid: undefined` is also malformed.
 */
export const resolveTuidUnchecked = ({ hosted, name }: Model.Definition, address: Address | undefined): Tuple.Tuple => {
  if (address === undefined) return [name]
  if (Predicate.isObject(address) && address.tuid !== undefined) return address.tuid as Tuple.Tuple
  return validateFilterOptions(address, hosted ? ["idempotencyKey"] : ["idempotencyKey", "tuid"]) === undefined
    ? [name]
    : undefined as never
}

/** Throws a `TypeError` unless `handlers` has a function for every tag. */
export const checkHandlers = (server: string, label: string, tags: Iterable<string>, handlers: unknown): void => {
  const byTag = Predicate.isObject(handlers) ? handlers : {}
  const missing = [...tags].filter((tag) => !Predicate.isFunction(byTag[tag]))
  if (missing.length > 0) throw new TypeError(`${server}: missing ${label} for ${missing.join(", ")}`)
}
