/** The commands with which an incident begins: `problems`, `processes`, `search` and `actions`. */
import * as Argument from "effect/cli/Argument"
import * as Command from "effect/cli/Command"
import * as Clock from "effect/Clock"
import * as Effect from "effect/Effect"
import * as Option from "effect/Option"
import * as Admin from "../../../Admin.ts"
import { formatAge } from "../admin/format.ts"
import { execute } from "../admin/operation.ts"
import { tenantOperations } from "../admin/tenantOperations.ts"
import * as Arguments from "./arguments.ts"
import { failUsage, NotFound } from "./errors.ts"
import { jobState } from "./jobs.ts"
import { view } from "./operations.ts"
import { type Column, write, writeJson, writeLine, writeNote, writeRows } from "./output.ts"
import { printPages } from "./pages.ts"
import { writeProblem } from "./problemOutput.ts"
import { inTenant } from "./stores.ts"
import { formatValueInline } from "./values.ts"

const problems = view(
  tenantOperations.problems,
  Effect.fnUntraced(function*(input, { json }) {
    const { at, isTruncated, items } = yield* execute(tenantOperations.problems, input)
    if (json) {
      return yield* Effect.andThen(writeRows(items, [], true), writeJson({ problems: items.length, isTruncated }))
    }
    for (const [subject, found] of Map.groupBy(items, (problem) => Admin.formatSubject(problem.subject))) {
      yield* writeLine(subject)
      for (const problem of found) yield* writeProblem(problem, at.epochMilliseconds, 1)
      yield* write("\n")
    }
    if (items.length === 0) yield* writeLine("no problems found")
    if (isTruncated) yield* writeNote("There may be more: raise --limit, or run `servers list --stuck --all`.")
  })
)

const processLines = (row: Admin.ProcessRow, now: number): ReadonlyArray<readonly [string, ReadonlyArray<string>]> => [
  ["hosts", row.hosts],
  ["started", row.started],
  ["jobs", row.jobTypes.map(({ text }) => text)],
  ["workflows", row.workflows],
  [
    "projections",
    row.projections.map(({ definition, isActive, name }) =>
      `${name} of ${definition} (${isActive ? "active" : "standby"})`
    )
  ],
  ...row.locks.map(({ server, since, tag, tuid }) =>
    ["lock", [`${server} ${tuid.text}: ${tag}, for ${formatAge(since, now)}`]] as const
  ),
  ...Array.from(
    Map.groupBy(row.leases, ({ type }) => type.text),
    ([type, leases]) => ["leases", [`${type}: ${leases.map(({ id }) => id.text).join(", ")}`]] as const
  )
]

const writeProcess = Effect.fnUntraced(function*(row: Admin.ProcessRow, now: number) {
  const times = `started ${formatAge(row.startedAt, now)} ago, last heartbeat ${formatAge(row.heartbeatAt, now)} ago`
  yield* writeLine(`${row.name}  ${row.isAlive ? "alive" : "NOT ALIVE"}, ${times}`)
  for (const [title, items] of processLines(row, now)) {
    if (items.length > 0) yield* writeLine(`  ${title.padEnd(11)} ${items.join(", ")}`)
  }
})

const processes = Command.make("processes", Arguments.tenantFlags, (options) =>
  inTenant(
    options,
    Effect.gen(function*() {
      const rows: Array<Admin.ProcessRow> = []
      let cursor: string | undefined
      do {
        const page: Admin.Page<Admin.ProcessRow> = yield* Admin.processes.list({ cursor, limit: 1_000 })
        rows.push(...page.items)
        cursor = page.cursor
      } while (cursor !== undefined)
      if (options.json) return yield* writeRows(rows, [], true)
      const now = yield* Clock.currentTimeMillis
      for (const row of rows) yield* writeProcess(row, now)
      if (rows.length === 0) yield* writeLine("no process runs servers, workers or projections")
      if (rows.some(({ isTruncated }) => isTruncated)) yield* writeNote("There may be more locks and leases.")
    })
  )).pipe(Command.withDescription("List the processes, with what they run and the locks and leases that they hold"))

const search = view(
  tenantOperations.search,
  Effect.fnUntraced(function*({ limit, text }, { json }) {
    const { isTruncated, items } = yield* execute(tenantOperations.search, { limit, text })
    if (items.length === 0 && !isTruncated) {
      return yield* new NotFound({ message: `no id of a server, job or execution starts with ${JSON.stringify(text)}` })
    }
    for (const item of items) yield* json ? writeJson(item) : writeLine(Admin.formatSubject(item))
    if (isTruncated) yield* writeNote("There may be more: raise --limit, or give more of the id.")
  })
)

const ACTION_COLUMNS: ReadonlyArray<Column<Admin.DurableActionRow>> = [
  ["TUID", ({ tuid }) => tuid.text],
  ["ACTION", ({ tag }) => tag],
  ["STATE", ({ job, state }) => job === undefined ? "waiting" : state],
  ["ATTEMPTS", ({ attempts }) => attempts],
  ["JOB TYPE", ({ job }) => job?.type.text],
  ["ID", ({ id }) => id],
  ["ERROR", ({ error }) => error.split("\n")[0]],
  ["PAYLOAD", ({ payload }) => formatValueInline(payload)]
]

const actions = Command.make(
  "actions",
  {
    ...Arguments.tenantFlags,
    ...Arguments.paginationFlags,
    state: jobState,
    values: Arguments.values,
    definition: Arguments.address.definition,
    tuid: Argument.optional(Arguments.address.tuid)
  },
  Effect.fnUntraced(function*(options) {
    const { definition, state, values } = options
    const tuid = Option.isSome(options.tuid) ? yield* Arguments.parseTuid(options.tuid.value) : undefined
    if (tuid !== undefined && state !== undefined) return yield* failUsage("pass either a tuid or --state")
    const page = (limit: number, cursor: string | undefined) =>
      tuid === undefined
        ? Admin.durableActions.list(definition, { cursor, limit, state, values })
        : Admin.servers.durableActions(definition, tuid, { cursor, limit, values })
    yield* printPages(options, { columns: ACTION_COLUMNS, page, defaultLimit: 100, pageLimit: 100 })
  })
).pipe(Command.withDescription("List the durable actions of a definition or of one server, with their jobs"))

export const diagnosisCommands = [processes, actions] as const

export const tenantViews = [problems, search]
