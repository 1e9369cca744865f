/**
 * Validates the arguments for starting, hosting, listing and calling servers, because untyped callers can pass
 * anything. Validation runs before any other work, and each error names the definition.
 */
import * as Effect from "effect/Effect"
import * as Predicate from "effect/Predicate"
import * as Result from "effect/Result"
import type * as Tuple from "../../../Tuple.ts"
import * as Cursor from "../../base/encoding/cursor.ts"
import { namesOf } from "../../base/options/options.ts"
import type { InvalidOption, InvalidTuid } from "../definition/errors/errors.ts"
import type * as Model from "../definition/model/model.ts"
import { HOST_RULES, MAX_CALL_CRASHES, START_RULES } from "../definition/options/optionRules.ts"
import type { Address, HostOptions, Options } from "../definition/options/options.ts"
import { invalidOption, parseOptions, rejectUnknownOptions } from "../definition/options/parse.ts"
import { PAGE_RULES } from "../features/indexes/find.ts"
import { encodePrefix, encodeTuid } from "../storage/layout/tuid.ts"
import { resolveTuidUnchecked } from "./arguments.ts"
import { type ListQuery } from "./list.ts"

const OPTION_NAMES = {
  layer: namesOf(START_RULES),
  start: ["tuid", ...namesOf(START_RULES)],
  layerHost: namesOf(HOST_RULES).filter((name) => name !== "consume" && name !== "reset"),
  layerInline: ["maxCacheBytes"]
}

const OPTION_PLACES = {
  "in layerHost, which needs a hosted definition": OPTION_NAMES.layerHost,
  "in start, which needs a definition that is not hosted": OPTION_NAMES.start
}

/** Fails if `options` has a property that `method` does not take. */
export const checkOptionNames = (server: string, method: keyof typeof OPTION_NAMES, options: unknown) =>
  rejectUnknownOptions(server, options, OPTION_NAMES[method], OPTION_PLACES)

/** Validates the options of `start` and `layer`, and applies the defaults. */
export const checkStartOptions = (
  server: string,
  options: Options & { readonly tuid: unknown }
): Effect.Effect<Model.Options, InvalidOption> =>
  Effect.map(
    // The options are required. The parser accepts `undefined`, but rejects `null`.
    parseOptions(server, START_RULES, options ?? null),
    (parsed) => ({ ...parsed, tuid: options.tuid, isAdaptive: false, maxCallCrashes: Infinity })
  )

/** Validates the options of `layerHost` and applies the defaults. */
export const checkHostOptions = Effect.fnUntraced(function*(server: string, input: HostOptions | undefined) {
  const options = input ?? {}
  const parsed = yield* parseOptions(server, HOST_RULES, options)
  const maxCallCrashes = options.deadLetterThreshold === Infinity ? Infinity : MAX_CALL_CRASHES
  return { ...parsed, isAdaptive: options.consumeK === undefined, maxCallCrashes } satisfies Model.HostOptions
})

/** Validates the options of `list` and applies the defaults. */
export const checkListOptions = Effect.fnUntraced(function*({ name, tuid }: Model.Definition, options: unknown = {}) {
  yield* rejectUnknownOptions(name, options, ["prefix", "cursor", ...namesOf(PAGE_RULES)])
  const parsed = yield* parseOptions(name, PAGE_RULES, options)
  const { cursor, prefix } = options as ListQuery
  if (cursor !== undefined && !Cursor.isCursor(cursor)) {
    return yield* invalidOption(name, "cursor", `must be ${Cursor.EXPECTED}`)
  }
  return { ...parsed, cursor, prefix: prefix === undefined ? [] : yield* checkPrefix(name, tuid, prefix) }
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
  behaviour: unknown
): Effect.Effect<Model.Behaviour, InvalidOption> =>
  (behaviour as Model.Behaviour | null | undefined)?.definition === definition
    ? Effect.succeed(behaviour as Model.Behaviour)
    : invalidOption(definition.name, "behaviour", `must be created with ${definition.name}.behaviour`)

/** Returns the stored form of the tuid of an address. The default is `[name]`. */
export const resolveTuid = (
  definition: Model.Definition,
  address: Address<unknown> | undefined
): Effect.Effect<Tuple.Tuple, InvalidTuid> =>
  Effect.fromResult(encodeTuid(definition, resolveTuidUnchecked(definition, address)))

/** Throws a `TypeError` unless `handlers` has a function for every tag. */
export const checkHandlers = (server: string, label: string, tags: Iterable<string>, handlers: unknown): void => {
  const byTag = Predicate.isObject(handlers) ? handlers : {}
  const missing = [...tags].filter((tag) => !Predicate.isFunction(byTag[tag]))
  if (missing.length > 0) throw new TypeError(`${server}: missing ${label} for ${missing.join(", ")}`)
}
