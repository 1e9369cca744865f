/**
 * Validates the arguments for starting, hosting, listing and calling servers, because untyped callers can pass
 * anything. Validation runs before any other work, and each error names the definition.
 */
import * as Duration from "effect/Duration"
import * as Effect from "effect/Effect"
import * as Predicate from "effect/Predicate"
import * as Result from "effect/Result"
import type * as Tuple from "../../Tuple.ts"
import * as Cursor from "../encoding/cursor.ts"
import * as Rules from "../encoding/options.ts"
import { resolveTuidUnchecked } from "./client/arguments.ts"
import type { DurableWorkerOptions } from "./definition/durable.ts"
import type { InvalidOption, InvalidTuid } from "./definition/errors.ts"
import * as Model from "./definition/model.ts"
import type { Address, HostOptions, Options } from "./definition/options.ts"
import { invalidOption, parseOptions } from "./definition/parse.ts"
import { PAGE_RULES } from "./indexes/find.ts"
import { type ListQuery } from "./lifecycle/list.ts"
import { encodePrefix, encodeTuid } from "./storage/tuid.ts"

/** Maximum `consumeK`. A larger batch would not fit in a transaction's five-second limit. */
export const CONSUME_K_LIMIT = 1_000

/** Maximum value of each host limit. The limits count fibers or cached states, so a larger value is a mistake. */
const MAX_HOST_LIMIT = 1_000_000

const { boolean, duration, integer, optional, positiveDuration } = Rules

/** The default is shorter than process supervisors usually wait before they kill a process. */
const shutdownGrace = optional(duration, Duration.toMillis("10 seconds"))

const START_RULES = {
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

const HOST_RULES = {
  ...START_RULES,
  concurrency: optional(integer(1, MAX_HOST_LIMIT), 512),
  maxActions: optional(integer(1, MAX_HOST_LIMIT), 10_000),
  maxLocked: optional(integer(1, MAX_HOST_LIMIT), 1_000),
  maxResident: optional(integer(0, MAX_HOST_LIMIT), 10_000),
  maxCacheBytes: optional(integer(0, Number.MAX_SAFE_INTEGER)),
  idleTimeToLiveMillis: optional(positiveDuration, Duration.toMillis("5 minutes")),
  heartbeatTimeoutMillis: optional(Rules.finiteDuration(Model.MIN_HEARTBEAT_TIMEOUT_MILLIS), 2_000)
}

/** Each concurrent durable action holds a lease that must be renewed, so their number is limited. */
const DURABLE_RULES = { concurrency: optional(integer(1, 10_000), 64), shutdownGrace }

/** Validates the options of `start` and `layer`, and applies the defaults. */
export const checkStartOptions = (
  server: string,
  options: Options & { readonly tuid: Tuple.Tuple }
): Effect.Effect<Model.Options, InvalidOption> =>
  Effect.map(
    parseOptions(server, START_RULES, options ?? null),
    (parsed) => ({ ...parsed, tuid: options.tuid, isAdaptive: false })
  )

/** Validates the options of `layerHost` and applies the defaults. */
export const checkHostOptions = (
  server: string,
  input: HostOptions | undefined
): Effect.Effect<Model.HostOptions, InvalidOption> => {
  const options = input ?? {}
  return Effect.flatMap(parseOptions(server, HOST_RULES, options), (parsed) => {
    const unsupported = ["consume", "reset", "tuid"].find((option) => option in options)
    return unsupported === undefined
      ? Effect.succeed({ ...parsed, isAdaptive: options.consumeK === undefined })
      : invalidOption(server, unsupported, "is not supported by layerHost; remove it")
  })
}

/** Validates the options of `layerDurable` and applies the defaults. */
export const checkDurableWorkerOptions = (
  server: string,
  options: DurableWorkerOptions | undefined
): Effect.Effect<Required<DurableWorkerOptions>, InvalidOption> => parseOptions(server, DURABLE_RULES, options)

/** Validates the options of `list` and applies the defaults. */
export const checkListOptions = (
  { name, tuid }: Model.Definition,
  options: unknown = {}
): Effect.Effect<ListQuery, InvalidOption> =>
  Effect.flatMap(parseOptions(name, PAGE_RULES, options), (parsed) => {
    const { cursor, prefix } = options as ListQuery
    if (cursor !== undefined && !Cursor.isCursor(cursor)) {
      return invalidOption(name, "cursor", `must be ${Cursor.EXPECTED}`)
    }
    const checked = prefix === undefined ? Effect.succeed([]) : checkPrefix(name, tuid, prefix)
    return Effect.map(checked, (prefix) => ({ ...parsed, prefix, cursor }))
  })

/** Validates the `prefix` option of `list` and `purge`, and returns its stored form. */
export const checkPrefix = (
  server: string,
  schema: Model.AnyCodec | undefined,
  prefix: unknown
): Effect.Effect<Tuple.Tuple, InvalidOption> =>
  Result.match(encodePrefix(schema, prefix), {
    onSuccess: Effect.succeed,
    onFailure: (problem) => invalidOption(server, "prefix", `must be a tuid or its first elements: ${problem}`)
  })

/** Fails unless `behaviour` was created for `definition`. */
export const checkBehaviour = (
  definition: Model.Definition,
  behaviour: Model.Behaviour
): Effect.Effect<void, InvalidOption> =>
  (behaviour as Model.Behaviour | null | undefined)?.definition === definition
    ? Effect.void
    : invalidOption(definition.name, "behaviour", `must be created with ${definition.name}.behaviour`)

/** Returns the stored form of the tuid of an address. The default is `[name]`. */
export const resolveTuid = (
  definition: Model.Definition,
  address: Address | undefined
): Effect.Effect<Tuple.Tuple, InvalidTuid> =>
  Effect.fromResult(encodeTuid(definition, resolveTuidUnchecked(definition, address)))

/** Throws a `TypeError` unless `handlers` has a function for every tag. */
export const checkHandlers = (server: string, label: string, tags: Iterable<string>, handlers: unknown): void => {
  const byTag = Predicate.isObject(handlers) ? handlers : {}
  const missing = [...tags].filter((tag) => !Predicate.isFunction(byTag[tag]))
  if (missing.length > 0) throw new TypeError(`${server}: missing ${label} for ${missing.join(", ")}`)
}
