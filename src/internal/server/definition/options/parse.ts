/** Validation of options, with errors that name the definition. */
import * as Effect from "effect/Effect"
import * as Result from "effect/Result"
import * as Options from "../../../base/options/options.ts"
import { findUnknownOption, type OptionPlaces } from "../../../base/options/unknownOptions.ts"
import { InvalidOption } from "../errors/errors.ts"

export const invalidOption = (server: string, option: string, problem: string): Effect.Effect<never, InvalidOption> =>
  Effect.fail(new InvalidOption({ server, option, problem }))

export const parseOptions = <Rules extends Options.Rules>(server: string, rules: Rules, options: unknown) =>
  Effect.fromResult(
    Result.mapError(Options.parse(rules, options), (problem) => new InvalidOption({ server, ...problem }))
  )

/** Fails if `options` has a property that is not among `names`. */
export const rejectUnknownOptions = (
  server: string,
  options: unknown,
  names: ReadonlyArray<string>,
  places?: OptionPlaces
): Effect.Effect<undefined, InvalidOption> => {
  const unknown = findUnknownOption(options, names, places)
  return unknown === undefined ? Effect.undefined : invalidOption(server, unknown.option, unknown.problem)
}

/** Like `parseOptions`, but rejects other options than those of `rules`. */
export const parseExactOptions = <Rules extends Options.Rules>(
  server: string,
  rules: Rules,
  options: unknown,
  places?: OptionPlaces
) =>
  Effect.fromResult(
    Result.mapError(Options.parseExact(rules, options, places), (problem) => new InvalidOption({ server, ...problem }))
  )

/** Like `parseOptions`, for the constructors of definitions. Throws a `TypeError` that begins with `subject`. */
export const parseOrThrow = <Rules extends Options.Rules>(subject: string, rules: Rules, options: unknown) =>
  Result.getOrThrowWith(
    Options.parse(rules, options),
    ({ option, problem }) => new TypeError(`${subject}: ${option === "options" ? "the options" : option} ${problem}`)
  )
