/** The commands that inspect and repair the executions of workflows. */
import * as Argument from "effect/cli/Argument"
import * as Command from "effect/cli/Command"
import * as Flag from "effect/cli/Flag"
import * as Effect from "effect/Effect"
import * as Option from "effect/Option"
import * as Admin from "../../../Admin.ts"
import { transact } from "../../../Tenant.ts"
import { formatAddress, STATUSES } from "../../workflows/layout.ts"
import { formatDuration, formatTime } from "../admin/format.ts"
import { compareSteps, MAX_STEPS_PER_PAGE } from "../admin/workflowDetail.ts"
import { executionPageReader, MAX_EXECUTIONS_PER_PAGE } from "../admin/workflowList.ts"
import * as Arguments from "./arguments.ts"
import { deleteWithConfirmation } from "./confirmation.ts"
import { type Column, printResult, write, writeJson, writeLine, writeNote, writeRows } from "./output.ts"
import { printPages, resolveLimit } from "./pages.ts"
import { inTenant } from "./stores.ts"
import { formatValueInline } from "./values.ts"

const DEFAULT_LIMIT = 100
const WORKFLOWS_PER_PAGE = 25

const workflow = Argument.String("workflow").pipe(Argument.withDescription("Name of the workflow, such as Order"))

const execution = { ...Arguments.tenantFlags, workflow, id: Arguments.id("the execution") }

const WORKFLOW_COLUMNS: ReadonlyArray<Column<Admin.WorkflowRow>> = [
  ["WORKFLOW", ({ name }) => name],
  ...STATUSES.map((status): Column<Admin.WorkflowRow> => [
    status.toUpperCase(),
    ({ counts: { [status]: { count, isAtLeast } } }) => isAtLeast ? `${count.toLocaleString("en")}+` : count
  ])
]

const formatStatus = ({ isInterrupting, status }: Admin.ExecutionRow): string =>
  isInterrupting ? `${status}, interrupt requested` : status

const EXECUTION_COLUMNS: ReadonlyArray<Column<Admin.ExecutionRow>> = [
  ["WORKFLOW", ({ workflow }) => workflow],
  ["ID", ({ id }) => id],
  ["STATUS", formatStatus],
  ["STARTED", ({ startedAt }) => formatTime(startedAt)],
  ["UPDATED", ({ updatedAt }) => formatTime(updatedAt)]
]

const formatExit = (exit: Admin.ExitRow | undefined): string =>
  [formatValueInline(exit?.value), exit?.defect ?? ""].join(" ").trim()

const formatStepName = ({ childId, name }: Admin.StepRow): string => childId === undefined ? name : `${name} ${childId}`

const formatDeadline = ({ deadline }: Admin.StepRow): string => deadline ? `until ${formatTime(deadline)}` : ""

const formatElapsed = ({ endedAt, kind, startedAt }: Admin.StepRow): string => {
  if (endedAt === undefined || kind === "deferred") return ""
  const millis = Math.max(0, Math.round(endedAt.epochMilliseconds - startedAt.epochMilliseconds))
  return millis < 10_000 ? `${millis}ms` : formatDuration(millis)
}

const STEP_COLUMNS: ReadonlyArray<Column<Admin.StepRow>> = [
  ["STARTED", ({ startedAt }) => formatTime(startedAt)],
  ["TOOK", formatElapsed],
  ["KIND", ({ kind }) => kind],
  ["NAME", formatStepName],
  ["ATTEMPT", ({ attempt }) => attempt],
  ["OUTCOME", ({ exit }) => exit?.outcome],
  ["RESULT", (step) => step.kind === "sleep" ? formatDeadline(step) : formatExit(step.exit)]
]

const list = Command.make(
  "list",
  {
    ...Arguments.tenantFlags,
    ...Arguments.paginationFlags,
    workflow: Argument.optional(workflow),
    status: Flag.Literals("status", STATUSES).pipe(
      Flag.withDescription("Only executions with this status"),
      Flag.optional
    )
  },
  (options) =>
    printPages(options, {
      columns: EXECUTION_COLUMNS,
      page: executionPageReader({
        workflow: Option.getOrUndefined(options.workflow),
        status: Option.getOrUndefined(options.status)
      }),
      defaultLimit: DEFAULT_LIMIT,
      pageLimit: MAX_EXECUTIONS_PER_PAGE
    })
).pipe(Command.withDescription("List executions, newest first"))

const types = Command.make(
  "types",
  { ...Arguments.tenantFlags, ...Arguments.paginationFlags },
  (options) =>
    printPages(options, {
      columns: WORKFLOW_COLUMNS,
      page: (limit, cursor) => Admin.workflows.types({ limit, cursor }),
      defaultLimit: DEFAULT_LIMIT,
      pageLimit: WORKFLOWS_PER_PAGE
    })
).pipe(Command.withDescription("List workflows with their numbers of executions by status"))

/** Reads an execution with up to `limit` steps, in order of time. */
const readExecution = Effect.fnUntraced(function*(
  { id, values, workflow, ...options }: Admin.PageOptions & { readonly workflow: string; readonly id: string },
  limit: number
) {
  const items: Array<Admin.StepRow> = []
  for (let { cursor } = options;;) {
    const page = { values, cursor, limit: Math.min(MAX_STEPS_PER_PAGE, limit - items.length) }
    const detail: Admin.ExecutionDetail = yield* transact(Admin.workflows.get(workflow, id, page))
    items.push(...detail.steps.items)
    cursor = detail.steps.cursor
    if (cursor === undefined || items.length >= limit) {
      return { ...detail, steps: { items: items.sort(compareSteps), cursor } }
    }
  }
})

const show = Command.make(
  "show",
  { ...execution, ...Arguments.paginationFlags, values: Arguments.values },
  Effect.fnUntraced(function*(options) {
    const detail = yield* inTenant(options, readExecution(options, yield* resolveLimit(options, MAX_STEPS_PER_PAGE)))
    if (options.json) return yield* writeJson(detail)
    const lines: ReadonlyArray<readonly [string, string]> = [
      ["workflow", detail.workflow],
      ["id", detail.id],
      ["status", formatStatus(detail)],
      ["problem", detail.problem?.message ?? ""],
      ["started", formatTime(detail.startedAt)],
      ["updated", formatTime(detail.updatedAt)],
      ["payload", formatValueInline(detail.payload)],
      ["result", formatExit(detail.result)],
      ...detail.waits.map((wait) =>
        ["waits for", `${wait.kind} ${formatStepName(wait)} ${formatDeadline(wait)}`] as const
      ),
      ...detail.parents.map((parent) => ["parent", `${parent.workflow} ${parent.id} (${parent.status})`] as const)
    ]
    for (const [title, text] of lines.filter(([, text]) => text !== "")) {
      for (const [index, line] of text.trimEnd().split("\n").entries()) {
        yield* writeLine(`${(index === 0 ? title : "").padEnd(10)} ${line}`)
      }
    }
    const { cursor, items } = detail.steps
    if (items.length > 0) yield* Effect.andThen(write("\n"), writeRows(items, STEP_COLUMNS, false))
    if (cursor !== undefined) yield* writeNote(`there are more steps: pass --all, or --cursor ${cursor}`)
  })
).pipe(Command.withDescription("Show an execution with its steps, what it waits for, and its parents and children"))

const FINISHED = "it had already finished, so nothing was changed"

const interrupt = Command.make(
  "interrupt",
  {
    ...execution,
    yes: Arguments.flag("yes", "Interrupt without asking for confirmation"),
    unsafe: Arguments.flag("unsafe", "Also interrupt the activities that are in progress")
  },
  Effect.fnUntraced(function*(options) {
    const { id, json, unsafe, workflow, yes } = options
    const subject = formatAddress(options)
    const change = Admin.workflows.interrupt(workflow, id, { unsafe })
    const question = `Interrupt ${subject}, and run its compensations?`
    const interrupted = yield* inTenant(options, deleteWithConfirmation(question, yes, change))
    yield* printResult(json, `${subject}: ${interrupted ? "interrupt requested" : FINISHED}`, { interrupted })
  })
).pipe(Command.withDescription("Interrupt an execution, which runs its compensations"))

const resume = Command.make(
  "resume",
  execution,
  Effect.fnUntraced(function*(options) {
    const resumed = yield* inTenant(options, transact(Admin.workflows.resume(options.workflow, options.id)))
    yield* printResult(options.json, `${formatAddress(options)}: ${resumed ? "resumed" : FINISHED}`, { resumed })
  })
).pipe(Command.withDescription("Run a stopped, suspended or retrying execution now"))

const remove = Command.make(
  "remove",
  {
    ...execution,
    yes: Arguments.yes,
    force: Arguments.flag("force", "Remove an unfinished execution too, without running its compensations")
  },
  Effect.fnUntraced(function*(options) {
    const { force, id, json, workflow, yes } = options
    const subject = formatAddress(options)
    const question = `Permanently remove ${subject}${force ? ", without running its compensations" : ""}?`
    yield* inTenant(options, deleteWithConfirmation(question, yes, Admin.workflows.remove(workflow, id, { force })))
    yield* printResult(json, `${subject}: removed`, { removed: id })
  })
).pipe(Command.withDescription("Delete an execution with its history"))

export const workflowsCommand = Command.make("workflows").pipe(
  Command.withDescription("List, show, interrupt, resume or remove the executions of workflows"),
  Command.withSubcommands([types, list, show, interrupt, resume, remove])
)
