/**
 * The commands that inspect a whole store or tenant: `tenants list`, `tenants stats` and `tenants check`. They have no
 * declared admin operation from which a command could be derived, so they are written by hand.
 */
import * as Command from "effect/cli/Command"
import * as Clock from "effect/Clock"
import * as Effect from "effect/Effect"
import * as Stream from "effect/Stream"
import * as Admin from "../../../../Admin.ts"
import * as Tenant from "../../../../Tenant.ts"
import { formatTenantPath } from "../../../store/tenant/path.ts"
import type { CheckProgress, Finding } from "../../admin/check/finding.ts"
import { formatTime, plural } from "../../admin/display/format.ts"
import { jobTypeOperations } from "../../admin/jobs/jobTypes.ts"
import { pages } from "../../admin/operation/operation.ts"
import { collect } from "../../admin/operation/scan.ts"
import type { DefinitionRow, Stats } from "../../admin/tenants/stats.ts"
import { workflowOperations } from "../../admin/workflows/operations.ts"
import * as Arguments from "../arguments.ts"
import { CheckFailed } from "../errors.ts"
import { inStore, inTenant, openStore, parseTenantPath } from "../stores.ts"
import { CurrentOutput, withProgress, write, writeJson, writeLine, writeNote } from "../terminal/output.ts"
import { writeTable } from "../terminal/values.ts"

const tenants = Command.make(
  "list",
  {
    store: Arguments.store,
    json: Arguments.json,
    under: Arguments.optionalString("under", "PATH", "Only tenants below this path")
  },
  Effect.fnUntraced(function*(options) {
    const under = options.under === undefined ? [] : yield* parseTenantPath("under", options.under)
    const print = (tenant: ReadonlyArray<string>) =>
      options.json ? writeJson({ tenant }) : writeLine(formatTenantPath(tenant))
    yield* inStore(yield* openStore(options), Stream.runForEach(Admin.tenants.listAll({ under }), print))
  }, Effect.scoped)
).pipe(Command.withDescription("List the tenants of a store"))

const formatKind = ({ manifest }: DefinitionRow): string => {
  if (manifest === undefined) return "?"
  return manifest.hosted ? "hosted" : "started"
}

const definitionColumns = (row: DefinitionRow) => ({
  DEFINITION: row.name,
  KIND: formatKind(row),
  SERVERS: row.servers,
  BYTES: row.sizeBytes?.toLocaleString("en") ?? "?",
  READY: row.ready,
  ALARMS: row.alarms,
  NEXT: row.nextAlarmAt,
  HOSTS: row.hosts
})

const stats = Command.make(
  "stats",
  Arguments.tenantFlags,
  Effect.fnUntraced(function*(options) {
    const { items: types } = yield* collect(pages(jobTypeOperations.types, { type: undefined }), {})
    const { items: workflows } = yield* collect(pages(workflowOperations.types, { workflow: undefined }), {})
    let { at, cursor, definitions, sizeBytes } = yield* Tenant.transact(Admin.tenants.stats())
    while (cursor !== undefined) {
      const nextPage: Stats = yield* Tenant.transact(Admin.tenants.stats({ cursor }))
      definitions = definitions.concat(nextPage.definitions)
      cursor = nextPage.cursor
    }
    const report = yield* Admin.tenants.problems()
    const problems = {
      count: report.totals.reduce((sum, { count }) => sum + count, 0),
      isAtLeast: report.hasEndedEarly
    }
    if (options.json) return yield* writeJson({ at, sizeBytes, definitions, types, workflows, problems })
    yield* writeLine(formatTime(at))
    if (sizeBytes !== undefined) yield* writeLine(`size: ${sizeBytes.toLocaleString("en")} bytes`)
    if (definitions.length > 0) yield* write("\n")
    yield* writeTable(definitions, definitionColumns)
    if (types.length > 0) yield* write("\n")
    yield* writeTable(types, jobTypeOperations.types.columns)
    if (workflows.length > 0) yield* write("\n")
    yield* writeTable(workflows, workflowOperations.types.columns)
    if (problems.count === 0) return
    const found = `${problems.isAtLeast ? "at least " : ""}${plural(problems.count, "problem")}`
    yield* write(`\nThe tenant has ${found}. Run \`effect-dgen tenants problems\` for details.\n`)
  }, (print, options) => inTenant(options, print))
).pipe(Command.withDescription("Show summary statistics for a tenant"))

const findingColumns = (row: Finding) => ({
  KIND: row.kind,
  SCOPE: row.scope,
  SUBJECT: row.subject,
  PROBLEM: row.problem
})

const check = Command.make(
  "check",
  Arguments.tenantFlags,
  Effect.fnUntraced(function*(options) {
    const startedAt = yield* Clock.currentTimeMillis
    let checked = ""
    let problems = 0
    yield* withProgress((bar) => {
      const onProgress = ({ definitions, jobs, rows, servers }: CheckProgress) => {
        const count = (value: number, unit: string) => `${value.toLocaleString("en")} ${unit}`
        checked = `${count(servers, "servers")}, ${count(definitions, "index entries")}, ${count(jobs, "job rows")}`
        bar.show(`checked ${count(rows, "rows")} and ${count(servers, "servers")}`)
      }
      const run = Stream.runForEachArray(Admin.tenants.check({ onProgress }), (findings) => {
        problems += findings.filter(({ kind }) => kind !== "skipped" && kind !== "unknown").length
        return Effect.andThen(bar.end, writeTable(findings, findingColumns, { json: options.json }))
      })
      return inTenant(options, run)
    })
    const { out } = yield* CurrentOutput
    const seconds = ((yield* Clock.currentTimeMillis) - startedAt) / 1_000
    const summary = `checked ${checked} in ${seconds.toFixed(1)} s`
    if (options.json) yield* writeJson({ problems, checked })
    else if (out.isTTY !== true) yield* writeNote(summary)
    else yield* writeLine(summary)
    if (problems > 0) {
      return yield* new CheckFailed({
        message: `the check found ${plural(problems, "problem")}. ` +
          "For the meaning and repair of each KIND, see docs/operations/troubleshooting.md#the-store-may-be-corrupt"
      })
    }
    if (!options.json) yield* writeLine("no problems found")
  })
).pipe(
  Command.withDescription(
    "Check a tenant for inconsistent or corrupt data. Reads every row, while the application can keep running. " +
      "Skips a server with more than 50,000 rows or 50 MB besides its state"
  )
)

export const tenantCommands = [tenants, stats, check] as const
