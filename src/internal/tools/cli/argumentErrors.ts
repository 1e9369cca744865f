/**
 * Words the CLI's errors so that they cannot leak a password. Any argument may be a misplaced *store string*, the value
 * of `--store`, such as `postgres://user:password@host/db`. These errors therefore never echo one.
 */
import type * as CliError from "effect/cli/CliError"
import * as Effect from "effect/Effect"
import { mayContainCredentials } from "../../base/diagnostics/credentials.ts"
import { exitCodeFor, NOT_FOUND_EXIT_CODE, NotFound, UsageError } from "./errors.ts"
import { readEnv, TENANT_VARIABLE } from "./stores.ts"

/** Matches a word that could be a misspelt command or flag. Only such words are echoed. */
const SAFE_TO_ECHO = /^[a-z-]{1,24}$/i

const formatUnknownName = (kind: string, word: string, [closest]: ReadonlyArray<string>): string =>
  `there is no ${SAFE_TO_ECHO.test(word) ? `${kind} ${JSON.stringify(word)}` : `such ${kind}`}` +
  (closest === undefined ? "" : `. Did you mean ${closest}?`)

const formatParserError = (error: CliError.CliError): string => {
  switch (error._tag) {
    case "ShowHelp":
      return error.errors[0] === undefined ? "a command is required" : formatParserError(error.errors[0])
    case "UnknownSubcommand":
      return formatUnknownName("command", error.subcommand, error.suggestions)
    case "UnrecognizedOption":
      return formatUnknownName("flag", error.option, error.suggestions)
    case "UnexpectedArgument":
      return `too many arguments: ${error.arguments.length} more than the command takes. Pass the store with ` +
        "--store, and quote values that contain spaces"
    case "InvalidValue":
      return `${
        error.kind === "flag" ? `--${error.option}` : `<${error.option}>`
      } has an invalid value: ${error.expected}`
    default:
      return error.message.trim()
  }
}

/** Converts an error of the argument parser to a `UsageError` that omits the rejected values. */
export const toUsageError = (error: CliError.CliError, help: string | undefined): UsageError =>
  new UsageError({ message: formatParserError(error), help })

const STORE_FLAG = /^--(?:store|from|to)$/

/**
 * Returns the arguments that may be a misplaced store string. Values of store flags, JSON payloads and tuples are
 * excluded.
 */
const possibleStoreStrings = (args: ReadonlyArray<string>): ReadonlyArray<string> =>
  args.filter((arg, index) => {
    const belongsToStoreFlag = STORE_FLAG.test(args[index - 1] ?? "") || STORE_FLAG.test(arg.split("=")[0]!)
    const isJson = /^[{[]/.test(arg)
    return !belongsToStoreFlag && !isJson
  })

/**
 * Fails with a command's error, unless the error could reveal a password. An error's message and fields can quote an
 * argument, possibly escaped or shortened, so removing the password from them is not reliable. If an argument looks
 * like a store string, the whole error is therefore replaced.
 */
export const withoutCredentials = <E extends { readonly _tag: string }>(
  error: E,
  args: ReadonlyArray<string>
): Effect.Effect<never, E | NotFound | UsageError> =>
  Effect.flatMap(readEnv(TENANT_VARIABLE), (tenant): Effect.Effect<never, E | NotFound | UsageError> => {
    if (error._tag === "BackendError" || error._tag === "NotConfirmed" || error._tag === "CheckFailed") {
      return Effect.fail(error)
    }
    if (![...possibleStoreStrings(args), tenant].some(mayContainCredentials)) return Effect.fail(error)
    const message = `the command failed with ${error._tag}. Details are not shown, because an argument or ` +
      `${TENANT_VARIABLE} looks like a store string with a password. Pass the store with --store`
    return Effect.fail(
      exitCodeFor(error) === NOT_FOUND_EXIT_CODE ? new NotFound({ message }) : new UsageError({ message })
    )
  })
