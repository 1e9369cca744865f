/** The commands with which an incident begins: `problems`, `processes`, `search` and `actions`. */
import * as Argument from "effect/cli/Argument"
import * as Command from "effect/cli/Command"
import * as Clock from "effect/Clock"
import * as Effect from "effect/Effect"
import * as Option from "effect/Option"
import * as Admin from "../../../Admin.ts"
import * as Tenant from "../../../Tenant.ts"
import { formatAge } from "../admin/format.ts"
import * as Arguments from "./arguments.ts"
import { failUsage, NotFound } from "./errors.ts"
import { jobState } from "./jobs.ts"
import { type Column, write, writeJson, writeLine, writeNote, writeRows } from "./output.ts"
import { printPages } from "./pages.ts"
import { writeProblem } from "./problemOutput.ts"
import { inTenant } from "./stores.ts"
import { formatValueInline } from "./values.ts"

const problems = Command.make(
  "problems",
  {
    ...Arguments.tenantFlags,
    olderThan: Arguments.olderThan,
    limit: Arguments.optionalInt("limit", "Maximum number of stuck servers per definition (default: 100)")
  },
  Effect.fnUntraced(function*(options) {
    const { json, limit, olderThan } = options
    const { at, isTruncated, items } = yield* inTenant(
      options,
      Admin.tenants.problems({ limit, olderThan: olderThan as never })
    )
    if (json) {
      return yield* Effect.andThen(writeRows(items, [], true), writeJson({ problems: items.length, isTruncated }))
    }
    for (const [subject, found] of Map.groupBy(items, (problem) => Admin.formatSubject(problem.subject))) {
      yield* writeLine(subject)
      for (const problem of found) yield* writeProblem(problem, at.epochMilliseconds, 1)
      yield* write("\n")
    }
    if (items.length === 0) yield* writeLine("no problems found")
    if (isTruncated) yield* writeNote("There may be more: raise --limit, or run `servers --stuck --all`.")
  })
).pipe(Command.withDescription("Show everything that needs attention, and what to do about it. Run this first"))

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

const search = Command.make(
  "search",
  {
    ...Arguments.tenantFlags,
    limit: Arguments.optionalInt("limit", "Maximum number of matches (default: 20)"),
    text: Argument.String("text").pipe(Argument.withDescription("An id or its start, such as ada, 7 or [\"cart\",7]"))
  },
  Effect.fnUntraced(function*(options) {
    const { json, limit, text } = options
    const { isTruncated, items } = yield* inTenant(options, Tenant.transact(Admin.search(text, { limit })))
    if (items.length === 0 && !isTruncated) {
      return yield* new NotFound({ message: `no id of a server, job or execution starts with ${JSON.stringify(text)}` })
    }
    for (const item of items) yield* json ? writeJson(item) : writeLine(Admin.formatSubject(item))
    if (isTruncated) yield* writeNote("There may be more: raise --limit, or give more of the id.")
  })
).pipe(Command.withDescription("Find a server, a job or a workflow execution by its id"))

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

export const diagnosisCommands = [problems, processes, search, actions] as const
