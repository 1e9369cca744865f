/**
 * Derives CLI commands from the declarations of the admin operations, so that a new operation needs no code in the CLI.
 * For example, `deadLetters.requeueAll` becomes `dead-letters requeue-all`, with its arguments, flags and output. A
 * `View` replaces the derived output of one command.
 */
import * as Argument from "effect/cli/Argument"
import * as Command from "effect/cli/Command"
import type * as Flag from "effect/cli/Flag"
import * as Clock from "effect/Clock"
import * as Effect from "effect/Effect"
import * as Option from "effect/Option"
import * as Record from "effect/Record"
import * as Tenant from "../../../../Tenant.ts"
import type { Transaction } from "../../../../Transaction.ts"
import { isPausedIn } from "../../../store/tenant/workGate.ts"
import { localOperator, runMutation } from "../../admin/audit/auditedMutation.ts"
import { plural } from "../../admin/display/format.ts"
import { formatJson } from "../../admin/display/tupleSyntax.ts"
import { commandWords, toKebabCase } from "../../admin/display/wording.ts"
import * as Input from "../../admin/operation/input.ts"
import * as Operation from "../../admin/operation/operation.ts"
import { collect, runTransaction, type ScanPage } from "../../admin/operation/scan.ts"
import { tenantOperations } from "../../admin/tenants/operations.ts"
import * as Arguments from "../arguments.ts"
import { inSelectedTenants, type Narrowing } from "../eachTenant.ts"
import { failUsage } from "../errors.ts"
import {
  confirm,
  CurrentOutput,
  type Output,
  type ProgressLine,
  withProgress,
  write,
  writeJson,
  writeLine,
  writeNote
} from "../terminal/output.ts"
import { writeTable } from "../terminal/values.ts"

/** The flags that are not part of an operation's input. */
export interface Flags {
  readonly json: boolean
  readonly yes: boolean
  /** The number of rows to print, from `--limit` and `--all`. It can exceed the size of a page. */
  readonly limit: number
}

type Printed = Effect.Effect<unknown, Operation.Failure, Tenant.Tenant | Output>

/** Runs an operation and prints its result, in place of the derived behaviour. */
export interface View {
  readonly name: string
  readonly print: (input: any, flags: Flags) => Printed
}

export const view = <I>(
  { name }: { readonly name: string; readonly run: (input: I) => unknown },
  print: (input: I, flags: Flags) => Printed
): View => ({ name, print })

/** Prints the result of a query with `print`, unless `--json` is set. */
export const detailView = <I, A>(
  query: Operation.Query<string, I, A>,
  print: (result: A, nowMillis: number) => Printed
): View =>
  view(query, (input: I, { json }) =>
    Effect.flatMap(
      Operation.execute(query, input),
      (result) => json ? writeJson(result) : Effect.flatMap(Clock.currentTimeMillis, (now) => print(result, now))
    ))

const toParameter = (name: string, field: Input.Field<unknown>, isArgument: boolean) => {
  const { description, syntax } = field
  if (syntax === "flag") return Arguments.flag(toKebabCase(name), description)
  if (!isArgument && syntax !== "keys") {
    return Arguments.optionalString(toKebabCase(name), syntax === "integer" ? "N" : "VALUE", description)
  }
  const argument = Argument.withDescription(Argument.String(name), description)
  if (syntax === "keys") return Argument.variadic(argument)
  return Input.isOptional(field) ? Argument.map(Argument.optional(argument), Option.getOrUndefined) : argument
}

/** Maximum time to scan before the rows found so far are printed, in milliseconds. */
const FLUSH_INTERVAL_MILLIS = 1_000

/** Maximum number of rows that are printed as one table. */
const MAX_TABLE_ROWS = 500

/** Prints a list, page by page, followed by the number of rows scanned and the next cursor. Returns that cursor. */
export const printList = Effect.fnUntraced(
  function*(list: Operation.List, input: any, { json, limit }: Flags, bar: ProgressLine) {
    const source = Operation.pages(list, input)
    const { isOutClosed } = yield* CurrentOutput
    let cursor = input.cursor as string | undefined
    let scanned = 0
    let shown = 0
    do {
      if (isOutClosed?.()) return undefined
      const bounds = { limit: Math.min(limit - shown, MAX_TABLE_ROWS), timeLimitMillis: FLUSH_INTERVAL_MILLIS, cursor }
      const page: ScanPage<unknown> = yield* collect(source, bounds)
      scanned += page.scanned
      cursor = page.cursor
      if (page.items.length > 0) yield* bar.end
      yield* writeTable(page.items, list.columns, { json, full: input.full })
      shown += page.items.length
      bar.show(`scanned ${scanned.toLocaleString("en")}, found ${shown.toLocaleString("en")}`)
    } while (cursor !== undefined && shown < limit)
    yield* bar.end
    const emptyNote = shown === 0 && input.cursor === undefined ? list.emptyNote?.(input) : undefined
    if (emptyNote !== undefined) yield* writeNote(emptyNote)
    const more = cursor === undefined ? "" : ` There may be more: --cursor ${cursor}`
    yield* json
      ? writeJson({ scanned, cursor: cursor ?? null })
      : writeNote(`${shown.toLocaleString("en")} shown, ${scanned.toLocaleString("en")} scanned.${more}`)
    return cursor
  }
)

const ROLLBACK = Symbol.for("effect-dgen/cli/rollback")

/** Tries a mutation and rolls it back, so that a missing target fails before the question. */
const tryMutation = (mutation: Operation.Mutation, input: unknown) => {
  const change = () => mutation.run(input) as Effect.Effect<unknown, Operation.Failure, Transaction>
  const trial = runTransaction(() => Effect.andThen(change(), Effect.fail(ROLLBACK)))
  return Effect.catch(trial, (error) => error === ROLLBACK ? Effect.void : Effect.fail(error as Operation.Failure))
}

/**
 * Prints the warning of a mutation and asks its question. Returns the input for what the operator has confirmed. If there is
 * nothing to confirm, it returns `nothing` instead. The mutation must not run then, because it would change what has arrived since.
 */
const askFirst = Effect.fnUntraced(function*(mutation: Operation.Mutation, given: object, { yes }: Flags) {
  const canDecline = !yes && (yield* CurrentOutput).input !== undefined
  const { input, question, warning: begun } = yield* Tenant.transact(Effect.gen(function*() {
    const input = { ...given, ...canDecline && (yield* Operation.readPinned(mutation, given)) }
    const warning = mutation.warn && (yield* mutation.warn(input))
    const question = yes ? undefined : mutation.confirm?.(input)
    return { input, warning, question: Effect.isEffect(question) ? yield* question : question }
  }))
  if (question !== undefined && mutation.ownsTransactions !== true) yield* tryMutation(mutation, input)
  const warning = yield* withProgress((bar) => Operation.completeWarning(begun, bar.show, yes))
  const asks = question !== undefined || (warning !== undefined && canDecline)
  if (asks && typeof warning === "object") return { nothing: warning }
  if (warning !== undefined) yield* writeNote(typeof warning === "object" ? warning.text : warning)
  if (asks) yield* confirm(question ?? "Continue?")
  return { input }
})

export const printMutation = Effect.fnUntraced(function*(mutation: Operation.Mutation, given: any, flags: Flags) {
  const printResult = (result: unknown, message: string) =>
    flags.json ? writeJson({ result: result ?? null, message }) : writeLine(message)
  const { input, nothing } = (mutation.confirm ?? mutation.warn) === undefined
    ? { input: given, nothing: undefined }
    : yield* askFirst(mutation, given, flags)
  if (nothing !== undefined) return yield* printResult(nothing.output, nothing.text)
  const result = yield* withProgress((bar) => runMutation(mutation, input, localOperator("cli"), bar.show))
  const { message } = yield* Operation.reportOf(mutation, result, input)
  yield* printResult(result, message)
})

const print = (operation: Operation.Any, input: unknown, flags: Flags): Printed => {
  if (operation.kind === "mutation") return printMutation(operation, input, flags)
  if (operation.kind === "list") return withProgress((bar) => printList(operation, input, flags, bar))
  return detailView(operation, (result) => write(`${formatJson(result, 2)}\n`)).print(input, flags)
}

/** A tenant may be paused on purpose, so the operator sees which ones would be resumed. */
const onlyPausedTenants = ({ json, yes }: Flags): Narrowing<Operation.Failure> => ({
  select: Effect.tap(runTransaction(isPausedIn), (isPaused) => {
    if (!isPaused) return Effect.void
    return json ? writeJson({ isPaused }) : writeLine("paused")
  }),
  confirm: (count) => {
    if (count === 0) return writeNote("No paused tenant was found.")
    return yes ? Effect.void : confirm(`Resume ${plural(count, "paused tenant")}?`)
  }
})

/** The operations whose commands accept `--under`. */
const FOR_MANY_TENANTS = new Map<unknown, { readonly narrow?: typeof onlyPausedTenants }>([
  [tenantOperations.problems, {}],
  [tenantOperations.pause, {}],
  [tenantOperations.resume, { narrow: onlyPausedTenants }]
])

const toCommand = (operation: Operation.Any, customView: View | undefined) => {
  // With a cursor, the CLI reads as many pages as `--limit` or `--all` asks for.
  const isPaged = operation.options?.["cursor"] !== undefined
  const fields = Record.filter(
    Input.fieldsOf(operation),
    ({ syntax }, name) => syntax !== undefined && !(isPaged && name === "limit")
  )
  const many = FOR_MANY_TENANTS.get(operation)
  const config = {
    ...Arguments.tenantFlags,
    ...many && { under: Arguments.under },
    ...isPaged ? { limit: Arguments.optionalInt("limit", "Maximum number of rows"), all: Arguments.all } : {},
    ...operation.kind === "mutation" && (operation.confirm ?? operation.warn ?? many?.narrow) !== undefined
      ? { yes: Arguments.yes }
      : {},
    input: Record.map(fields, (field, name) => toParameter(name, field, Input.argumentNames(operation).includes(name)))
  } as typeof Arguments.tenantFlags & Partial<Record<"all" | "yes", Flag.Flag<boolean>>>
  const handler = Effect.fnUntraced(function*({ all, input: given, json, limit, yes = false, ...selection }: any) {
    if (limit < 1) return yield* failUsage("--limit must be at least 1")
    const input = yield* Input.decodeNamed(operation, Record.filter(given, (value) => value !== undefined))
    const rowLimit = limit ?? input.limit
    const flags = { json, yes, limit: all ? Infinity : rowLimit }
    const printed = Effect.flatMap(
      Operation.resolveTyped(operation, input),
      (resolved) => customView === undefined ? print(operation, resolved, flags) : customView.print(resolved, flags)
    )
    yield* inSelectedTenants(selection, printed, { narrowing: many?.narrow?.(flags) })
  })
  return Command.withDescription(
    Command.make(commandWords(operation.name)[1], config as {}, handler),
    operation.description
  )
}

/** Returns the command of each operation, with its noun. */
export const toCommands = (operations: ReadonlyArray<Operation.Any>, views: ReadonlyArray<View>) =>
  operations.map((operation) =>
    [commandWords(operation.name)[0], toCommand(operation, views.find(({ name }) => name === operation.name))] as const
  )
