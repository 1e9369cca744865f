/** Finds an option that an operation does not have. Ignoring it would silently drop a limit, a retry policy or a filter. */
import * as Predicate from "effect/Predicate"
import { similarNames } from "../diagnostics/closestNames.ts"

/** The names that other job queues use for our options. */
const SYNONYMS: ReadonlyMap<string, string> = new Map(
  Object.entries({
    maxAttempts: ["attempts", "retries", "maxRetries", "retryLimit"],
    retry: ["backoff", "retryDelay", "retryBackoff"],
    retention: ["removeOnComplete", "removeOnFail"],
    rateLimit: ["limiter"],
    leaseTimeout: ["lockDuration", "stalledInterval"],
    ifExists: ["deduplication", "debounce", "singletonKey"],
    scheduledAt: ["runAt", "startAfter"],
    concurrencyKey: ["group"],
    dependsOn: ["parent", "children"],
    cron: ["pattern", "repeat"],
    timeZone: ["tz"],
    id: ["jobId"]
  }).flatMap(([name, synonyms]) => synonyms.map((synonym) => [synonym, name] as const))
)

/** The options of related operations, by a description of the place that takes them. */
export type OptionPlaces = Readonly<Record<string, ReadonlyArray<string>>>

const advise = (option: string, names: ReadonlyArray<string>, places: OptionPlaces): string => {
  const meant = SYNONYMS.get(option) ?? option
  if (names.includes(meant)) return `Did you mean ${meant}? `
  const place = Object.keys(places).find((place) => places[place]!.includes(meant))
  if (place !== undefined) return `Set ${meant} ${place}. `
  const [similar] = similarNames(option, names)
  return similar === undefined ? "" : `Did you mean ${similar}? `
}

/** Returns the problem with the first property of `options` that is not among `names`. Any other value has none. */
export const findUnknownOption = (
  options: unknown,
  names: ReadonlyArray<string>,
  places: OptionPlaces = {}
): { readonly option: string; readonly problem: string } | undefined => {
  const option = Predicate.isObject(options) ? Object.keys(options).find((name) => !names.includes(name)) : undefined
  if (option === undefined) return undefined
  const valid = names.length === 0 ? "This operation takes no options" : `Valid options are ${names.join(", ")}`
  return { option, problem: `is not a known option. ${advise(option, names, places)}${valid}` }
}

/** Like `findUnknownOption`, for constructors. Throws a `TypeError` that begins with `subject`. */
export const throwIfUnknownOption = (subject: string, ...args: Parameters<typeof findUnknownOption>): void => {
  const unknown = findUnknownOption(...args)
  if (unknown !== undefined) throw new TypeError(`${subject}: ${unknown.option} ${unknown.problem}`)
}

/** Returns whether `value` has a property that is one of `names` or a misspelling of one. */
export const resemblesOptions = (value: unknown, names: ReadonlyArray<string>): boolean =>
  Predicate.isObject(value) &&
  Object.keys(value).some((name) => names.includes(name) || similarNames(name, names).length > 0)
