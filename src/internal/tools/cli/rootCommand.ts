/** The root command of the `effect-dgen` CLI. All arguments are parsed before a store is opened. */
import * as CliConfig from "effect/cli/CliConfig"
import * as CliError from "effect/cli/CliError"
import * as CliOutput from "effect/cli/CliOutput"
import * as Command from "effect/cli/Command"
import * as GlobalFlag from "effect/cli/GlobalFlag"
import * as Console from "effect/Console"
import * as Effect from "effect/Effect"
import * as Layer from "effect/Layer"
import * as References from "effect/References"
import { OPERATIONS } from "../admin/all/operations.ts"
import { toUsageError, withoutCredentials } from "./argumentErrors.ts"
import { activityCommand } from "./commands/activity.ts"
import { toCommands, type View } from "./commands/adminOperations.ts"
import { dashboardCommand } from "./commands/dashboard.ts"
import { deployCheckCommand } from "./commands/deploy.ts"
import { initCommand } from "./commands/init.ts"
import { copyCommands } from "./commands/maintenance.ts"
import { tenantCommands } from "./commands/tenants.ts"
import type { NotFound, UsageError } from "./errors.ts"
import { readPackageJson } from "./packageFiles.ts"
import { environment } from "./platformStubs.ts"
import { CurrentOutput, type Output } from "./terminal/output.ts"
import { diagnosisViews } from "./views/diagnosis.ts"
import { executionView } from "./views/execution.ts"
import { jobView } from "./views/job.ts"
import { serverViews } from "./views/server.ts"
import { stateView } from "./views/serverState.ts"

export { UsageError } from "./errors.ts"

/** The hand-written output of some operations. */
const VIEWS: ReadonlyArray<View> = [...diagnosisViews, ...serverViews, stateView, jobView, executionView]

const COMMANDS_BY_NOUN = Map.groupBy([
  ...toCommands(OPERATIONS, VIEWS),
  ...[...tenantCommands, activityCommand].map((command) => ["tenants", command] as const),
  ["deploy", deployCheckCommand] as const
], ([noun]) => noun)

const NOUNS = Array.from(COMMANDS_BY_NOUN, ([noun, entries]) => {
  const commands = entries.map(([, command]) => command)
  return { noun, commands, verbs: commands.map(({ name }) => name).join(", ") }
})

export const USAGE = `effect-dgen COMMAND --store STORE --tenant PATH [--json]
effect-dgen COMMAND --help
effect-dgen copy --from STORE --to STORE --tenant PATH [--to-tenant PATH] [--restart [--yes]] [--quiet]
effect-dgen sql [--schema NAME]
effect-dgen init FOLDER

${NOUNS.map(({ noun, verbs }) => `${noun.padEnd(16)} ${verbs}`).join("\n")}
other commands   dashboard, copy, vacuum, sql, init

  STORE          sqlite:FILE, foundationdb:CLUSTERFILE, foundationdb: for the default cluster file,
                 postgres://USER:PASSWORD@HOST:PORT/DATABASE, with ?dgen_schema=NAME for a schema other than
                 effect_dgen, or postgres: to connect with PGHOST, PGDATABASE, PGUSER and PGPASSWORD
  PATH           the tenant path: names separated by /, or a JSON array of names

EFFECT_DGEN_STORE and EFFECT_DGEN_TENANT are the defaults for --store and --tenant.
tenants problems, pause and resume, and deploy check, accept --under PATH to cover every tenant below a path.
effect-dgen --completions SHELL prints a shell completion script.

Exit codes: 0 success, 1 failure, 2 invalid arguments, 3 not found, 4 deletion not confirmed, 5 check found problems.
deploy check also has 6 for a store that cannot be read, and 7 for a module without a usable layer.
`

/** The tree of all commands. */
export const root = Command.make("effect-dgen").pipe(
  Command.withDescription("Inspect and repair the servers, jobs and workflows in an effect-dgen store"),
  Command.withSubcommands([
    ...NOUNS.map(({ commands, noun, verbs }) =>
      Command.make(noun).pipe(Command.withDescription(verbs), Command.withSubcommands(commands))
    ),
    ...copyCommands,
    dashboardCommand,
    initCommand
  ])
)

/** Prints help only on request. After an argument error, `keepHelp` receives the command's help, for the `UsageError`. */
const makePresenter = (keepHelp: (help: string) => void): CliOutput.Presenter => ({
  present: (event) => {
    const isRequested = event._tag === "Version" || (event._tag === "Help" && event.reason === "Requested")
    if (isRequested) return CliOutput.defaultPresenter.present(event)
    return Effect.sync(() => {
      const isSubcommand = event.commandPath.length > 1
      if (isSubcommand) keepHelp(`${CliOutput.defaultFormatter({ colors: false }).formatHelpDoc(event.helpDoc)}\n`)
    })
  }
})

/** Creates a `Console` that sends the output of Effect's CLI module to the given streams. */
const makeConsole = ({ err, out }: Output): Console.Console => {
  const line = (stream: Output["out"]) => (...values: ReadonlyArray<unknown>) => {
    stream.write(`${values.map(String).join(" ")}\n`)
  }
  return { ...globalThis.console, log: line(out), info: line(out), error: line(err), warn: line(err) }
}

const runRoot = Command.runWith(root, { version: readPackageJson().version, renderErrors: false })

/** The errors of all commands. */
type CommandError = Exclude<Effect.Error<ReturnType<typeof runRoot>>, CliError.CliError> | NotFound | UsageError

/** Runs a command and writes to the given output. */
export const runTo = (args: ReadonlyArray<string>, output: Output): Effect.Effect<void, CommandError> => {
  let help: string | undefined
  const presenter = makePresenter((text) => help = text)
  return runRoot(args).pipe(
    Effect.catch((error): Effect.Effect<never, CommandError> =>
      CliError.isCliError(error)
        ? Effect.fail(toUsageError(error, help))
        : withoutCredentials(error as CommandError, args)
    ),
    Effect.provideService(CurrentOutput, output),
    Effect.provideService(Console.Console, makeConsole(output)),
    Effect.provideService(References.LogToStderr, true),
    Effect.provide(Layer.mergeAll(
      environment,
      CliConfig.layer({ builtIns: [GlobalFlag.Help, GlobalFlag.Version, GlobalFlag.Completions] }),
      CliOutput.layerPresenter(presenter),
      CliOutput.layer(CliOutput.defaultFormatter({ colors: output.out.isTTY === true }))
    ))
  )
}
