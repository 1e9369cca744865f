/** Argument errors. Any argument may be a misplaced store string with a password, so these errors never echo one. */
import type * as CliError from "effect/cli/CliError"
import * as Effect from "effect/Effect"
import { mayContainCredentials } from "../../diagnostics/credentials.ts"
import { codeOf, NotFound, UsageError } from "./errors.ts"
import { TENANT_VARIABLE, variableOf } from "./stores.ts"

/** Matches a word that could be a misspelt command or flag. Only such words are echoed. */
const WORD = /^[a-z-]{1,24}$/i

const unknown = (what: string, word: string, [closest]: ReadonlyArray<string>): string =>
  `there is no ${WORD.test(word) ? `${what} ${JSON.stringify(word)}` : `such ${what}`}` +
  (closest === undefined ? "" : `. Did you mean ${closest}?`)

const messageOf = (error: CliError.CliError): string => {
  switch (error._tag) {
    case "ShowHelp":
      return error.errors[0] === undefined ? "a command is required" : messageOf(error.errors[0])
    case "UnknownSubcommand":
      return unknown("command", error.subcommand, error.suggestions)
    case "UnrecognizedOption":
      return unknown("flag", error.option, error.suggestions)
    case "UnexpectedArgument":
      return `too many arguments: ${error.arguments.length} more than the command takes. Pass the store with ` +
        "--store, and quote values that contain spaces"
    case "InvalidValue":
      return `${error.kind === "flag" ? `--${error.option}` : `<${error.option}>`} has an invalid value: ${error.expected}`
    default:
      return error.message.trim()
  }
}

/** Converts an error of the argument parser to a `UsageError` that omits the rejected values. */
export const parserError = (error: CliError.CliError): UsageError => new UsageError({ message: messageOf(error) })

const STORE_FLAG = /^--(?:store|from|to)$/

/**
 * Returns the arguments that may be a misplaced store string. Values of store flags, JSON payloads and tuples are
 * excluded.
 */
const repeatable = (args: ReadonlyArray<string>): ReadonlyArray<string> =>
  args.filter((arg, at) =>
    !STORE_FLAG.test(args[at - 1] ?? "") && !STORE_FLAG.test(arg.split("=")[0]!) && !/^[{[]/.test(arg)
  )

/**
 * Fails with a command's error. If an argument looks like a store string, the whole error is replaced, because its
 * message and fields may contain that argument in an escaped or shortened form.
 */
export const withoutCredentials = <E extends { readonly _tag: string }>(
  error: E,
  args: ReadonlyArray<string>
): Effect.Effect<never, E | NotFound | UsageError> =>
  Effect.flatMap(variableOf(TENANT_VARIABLE), (tenant): Effect.Effect<never, E | NotFound | UsageError> => {
    if (error._tag === "BackendError" || error._tag === "Refused" || error._tag === "Found") return Effect.fail(error)
    if (![...repeatable(args), tenant].some(mayContainCredentials)) return Effect.fail(error)
    const message = `the command failed with ${error._tag}. Details are not shown, because an argument or ` +
      `${TENANT_VARIABLE} looks like a store string with a password. Pass the store with --store`
    return Effect.fail(codeOf(error) === 3 ? new NotFound({ message }) : new UsageError({ message }))
  })
