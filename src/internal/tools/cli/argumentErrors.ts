/** Errors about arguments. Any argument may be a misplaced store string, so these errors do not repeat one. */
import type * as CliError from "effect/cli/CliError"
import * as Effect from "effect/Effect"
import { mayContainCredentials } from "../../diagnostics/credentials.ts"
import { codeOf, NotFound, UsageError } from "./errors.ts"
import { TENANT_VARIABLE, variableOf } from "./stores.ts"

/** Only a word that could be a misspelt command or flag is repeated. */
const WORD = /^[a-z-]{1,24}$/i

const unknown = (what: string, word: string, [closest]: ReadonlyArray<string>): string =>
  `there is no ${WORD.test(word) ? `${what} ${JSON.stringify(word)}` : `such ${what}`}` +
  (closest === undefined ? "" : `. Did you mean ${closest}?`)

const messageOf = (error: CliError.CliError): string => {
  switch (error._tag) {
    case "ShowHelp":
      return error.errors[0] === undefined ? "name a command" : messageOf(error.errors[0])
    case "UnknownSubcommand":
      return unknown("command", error.subcommand, error.suggestions)
    case "UnrecognizedOption":
      return unknown("flag", error.option, error.suggestions)
    case "UnexpectedArgument":
      return `the command got ${error.arguments.length} more than the arguments it takes. A store is named with ` +
        "--store, and a value with spaces needs quotes"
    case "InvalidValue":
      return `${
        error.kind === "flag" ? `--${error.option}` : `<${error.option}>`
      } has no valid value: ${error.expected}`
    default:
      return error.message.trim()
  }
}

/** What the argument parser rejected, without the rejected values. */
export const parserError = (error: CliError.CliError): UsageError => new UsageError({ message: messageOf(error) })

const STORE_FLAG = /^--(?:store|from|to)$/

/** The arguments that may be a misplaced store string: all but the values of store flags, JSON payloads and tuples. */
const repeatable = (args: ReadonlyArray<string>): ReadonlyArray<string> =>
  args.filter((arg, at) =>
    !STORE_FLAG.test(args[at - 1] ?? "") && !STORE_FLAG.test(arg.split("=")[0]!) && !/^[{[]/.test(arg)
  )

/**
 * Fails with a command's error. If a name among the arguments looks like a store string, the error is replaced as a whole,
 * because its message and fields may hold that name in an escaped or shortened form.
 */
export const withoutCredentials = <E extends { readonly _tag: string }>(
  error: E,
  args: ReadonlyArray<string>
): Effect.Effect<never, E | NotFound | UsageError> =>
  Effect.flatMap(variableOf(TENANT_VARIABLE), (tenant): Effect.Effect<never, E | NotFound | UsageError> => {
    if (error._tag === "BackendError" || error._tag === "Refused" || error._tag === "Found") return Effect.fail(error)
    if (![...repeatable(args), tenant].some(mayContainCredentials)) return Effect.fail(error)
    const message = `the command failed with ${error._tag}. Details are not shown, because an argument or ` +
      `${TENANT_VARIABLE} looks like a store string with a password. A store is named with --store`
    return Effect.fail(codeOf(error) === 3 ? new NotFound({ message }) : new UsageError({ message }))
  })
