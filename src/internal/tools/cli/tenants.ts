/** The commands that inspect a whole store or tenant: `tenants`, `stats` and `check`. */
import * as Command from "effect/cli/Command"
import * as Clock from "effect/Clock"
import * as Effect from "effect/Effect"
import * as Stream from "effect/Stream"
import * as Admin from "../../../Admin.ts"
import { Backend } from "../../../Backend.ts"
import * as Tenant from "../../../Tenant.ts"
import { formatCount, formatTime } from "../admin/format.ts"
import * as Arguments from "./arguments.ts"
import { CheckFailed } from "./errors.ts"
import { type Column, CurrentOutput, progress, write, writeJson, writeLine, writeNote, writeRows } from "./output.ts"
import { formatTenantPath, inTenant, openStore, parseTenantPath, withFormattedPaths } from "./stores.ts"

const tenants = Command.make(
  "list",
  {
    store: Arguments.store,
    json: Arguments.json,
    under: Arguments.optionalString("under", "PATH", "Only tenants below this path")
  },
  (options) =>
    Effect.scoped(Effect.gen(function*() {
      const under = options.under === undefined ? [] : yield* parseTenantPath("under", options.under)
      const backend = yield* openStore({ store: options.store, tenant: undefined })
      yield* Stream.runForEach(
        Admin.tenants.listAll({ under }),
        (path) => options.json ? writeJson({ tenant: path }) : writeLine(formatTenantPath(path))
      ).pipe(
        Effect.provideService(Backend, backend),
        Effect.catchTag("NameNotFound", (error) => Effect.fail(withFormattedPaths(error)))
      )
    }))
).pipe(Command.withDescription("List the tenants of a store"))

const definitionColumns: ReadonlyArray<Column<Admin.DefinitionRow>> = [
  ["DEFINITION", ({ name }) => name],
  ["KIND", ({ manifest }) => manifest === undefined ? "?" : manifest.hosted ? "hosted" : "started"],
  ["SERVERS", ({ servers }) => formatCount(servers)],
  ["BYTES", ({ sizeBytes }) => sizeBytes?.toLocaleString("en") ?? "?"],
  ["READY", ({ ready }) => formatCount(ready)],
  ["ALARMS", ({ alarms }) => formatCount(alarms)],
  ["NEXT", ({ nextAlarmAt }) => formatTime(nextAlarmAt)],
  ["HOSTS", ({ hosts }) => hosts]
]

const typeColumns: ReadonlyArray<Column<Admin.JobTypeRow>> = [
  ["JOBS", ({ type }) => type.text],
  ["PENDING", ({ counts }) => counts.pending],
  ["RUNNING", ({ counts }) => counts.running],
  ["FINISHED", ({ counts }) => counts.finished],
  ["DEAD", ({ counts }) => counts.dead],
  ["", ({ isPaused }) => isPaused ? "paused" : ""]
]

const stats = Command.make(
  "stats",
  Arguments.tenantFlags,
  Effect.fnUntraced(function*(options) {
    const { at, definitions, problems, sizeBytes, types } = yield* inTenant(
      options,
      Effect.gen(function*() {
        const { items } = yield* Tenant.transact(Admin.jobs.types({ limit: 1_000 }))
        const first = yield* Tenant.transact(Admin.tenants.stats())
        const definitions = [...first.definitions]
        let { cursor } = first
        while (cursor !== undefined) {
          const nextPage: Admin.Stats = yield* Tenant.transact(Admin.tenants.stats({ cursor }))
          definitions.push(...nextPage.definitions)
          cursor = nextPage.cursor
        }
        const report = yield* Admin.tenants.problems()
        const problems = { count: report.items.length, isAtLeast: report.isTruncated }
        return { ...first, definitions, types: items, problems }
      })
    )
    if (options.json) return yield* writeJson({ at, sizeBytes, definitions, types, problems })
    yield* writeLine(formatTime(at))
    if (sizeBytes !== undefined) yield* writeLine(`size: ${sizeBytes.toLocaleString("en")} bytes`)
    if (definitions.length > 0) yield* write("\n")
    yield* writeRows(definitions, definitionColumns, false)
    if (types.length > 0) yield* write("\n")
    yield* writeRows(types, typeColumns, false)
    if (problems.count > 0) yield* write(`\nproblems: ${formatCount(problems)}. Run \`effect-dgen tenants problems\`\n`)
  })
).pipe(Command.withDescription("Show summary statistics for a tenant"))

const findingColumns: ReadonlyArray<Column<Admin.Finding>> = [
  ["KIND", ({ kind }) => kind],
  ["SCOPE", ({ scope }) => scope],
  ["SUBJECT", ({ subject }) => subject],
  ["PROBLEM", ({ problem }) => problem]
]

const check = Command.make(
  "check",
  Arguments.tenantFlags,
  Effect.fnUntraced(function*(options) {
    const bar = yield* progress
    const startedAt = yield* Clock.currentTimeMillis
    let checked = ""
    const onProgress = ({ definitions, jobs, servers }: Admin.CheckProgress) => {
      const count = (value: number, unit: string) => `${value.toLocaleString("en")} ${unit}`
      checked = `${count(servers, "servers")}, ${count(definitions, "index entries")}, ${count(jobs, "job rows")}`
      bar.show(`checked ${checked}`)
    }
    const { out } = yield* CurrentOutput
    let problems = 0
    const run = Stream.runForEachArray(Admin.tenants.check({ onProgress }), (findings) => {
      problems += findings.filter(({ kind }) => kind !== "skipped").length
      return Effect.andThen(bar.end, writeRows(findings, findingColumns, options.json))
    })
    yield* Effect.ensuring(inTenant(options, run), bar.end)
    const seconds = ((yield* Clock.currentTimeMillis) - startedAt) / 1_000
    const summary = `checked ${checked} in ${seconds.toFixed(1)} s`
    if (options.json) yield* writeJson({ problems, checked })
    else if (out.isTTY !== true) yield* writeNote(summary)
    else yield* writeLine(summary)
    if (problems > 0) {
      return yield* new CheckFailed({
        message: `problems found: ${problems}. See docs/operations/troubleshooting.md for how to repair them`
      })
    }
    if (!options.json) yield* writeLine("no problems found")
  })
).pipe(Command.withDescription("Check a tenant for inconsistent or corrupt data"))

export const tenantCommands = [tenants, stats, check] as const
