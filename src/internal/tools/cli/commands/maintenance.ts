/**
 * The CLI commands that maintain a store: `copy` copies a tenant to another store, `vacuum` reclaims disk space, and
 * `sql` prints the PostgreSQL schema for those who run their own migrations.
 */
import * as Command from "effect/cli/Command"
import * as Effect from "effect/Effect"
import type { BackendError } from "../../../../BackendError.ts"
import * as PostgresBackend from "../../../../PostgresBackend.ts"
import { localOperator } from "../../admin/audit/auditedMutation.ts"
import { requireTenant } from "../../admin/tenants/list.ts"
import * as Arguments from "../arguments.ts"
import { failUsage } from "../errors.ts"
import { copy, isPaused, openSource } from "../maintenance/copy.ts"
import * as Progress from "../maintenance/copyProgress.ts"
import { vacuum } from "../maintenance/vacuum.ts"
import {
  buildBackend,
  inStore,
  openStore,
  parseStore,
  parseTenantPath,
  selectedStore,
  type StoreSpec
} from "../stores.ts"
import { confirm, CurrentOutput, withProgress, write, writeJson, writeLine, writeNote } from "../terminal/output.ts"

const copyCommand = Command.make(
  "copy",
  {
    from: Arguments.optionalString("from", "STORE", "Source store"),
    to: Arguments.optionalString("to", "STORE", "Target store"),
    tenant: Arguments.optionalString("tenant", "PATH", "Path of the tenant to copy"),
    toTenant: Arguments.optionalString("to-tenant", "PATH", "Tenant path in the target store (default: the same path)"),
    restart: Arguments.flag(
      "restart",
      "Delete the target tenant's contents first. Tenants below its path are not changed"
    ),
    yes: Arguments.yes,
    quiet: Arguments.flag("quiet", "Do not show progress")
  },
  (options) =>
    Effect.scoped(Effect.gen(function*() {
      const from = yield* parseStore("from", options.from, { mustExist: true })
      const to = yield* parseStore("to", options.to, { mustExist: false })
      if (options.tenant === undefined) return yield* failUsage("--tenant is required")
      const path = yield* parseTenantPath("tenant", options.tenant)
      const toPath = options.toTenant === undefined ? path : yield* parseTenantPath("to-tenant", options.toTenant)
      const openEndpoint = (store: StoreSpec, names: ReadonlyArray<string>) =>
        Effect.map(
          buildBackend(store),
          (backend) => ({ backend, path: names, name: `${store.name} ${JSON.stringify(names)}` })
        )
      // Opening the target store creates it. The source is checked first, so that an invalid source creates nothing.
      const source = yield* openEndpoint(from, path).pipe(
        Effect.tap(({ backend }) => inStore(backend, requireTenant(path))),
        Effect.flatMap(openSource)
      )
      const target = yield* openEndpoint(to, toPath)
      if (!(yield* isPaused(source))) {
        yield* writeNote(
          `warning: ${source.name} is not paused. If any process still uses it, pending jobs and timers will run in ` +
            "both the source and the target. Run `tenants pause` on the source, and then copy it again with --restart"
        )
      }
      const output = yield* CurrentOutput
      const question = `Permanently delete all servers, jobs and keys of ${target.name}?`
      const asked = options.yes ? Effect.void : Effect.provideService(confirm(question), CurrentOutput, output)
      const restart = options.restart && { confirm: asked }
      const display = Progress.make(options.quiet ? { write: () => {} } : output.err)
      const run = copy(source, target, { restart, progress: display.show, operator: localOperator("cli") })
      const summary = yield* Effect.ensuring(run, display.end)
      yield* write(`copied and verified ${summary.rows} rows, ${summary.bytes} bytes, sha256 ${summary.checksum}\n`)
    }))
).pipe(
  Command.withDescription(
    "Copy a tenant to another store, and verify the row count and checksum. Reads every row four times. " +
      "First stop the tenant's requests, and run `tenants pause` on the source. Afterwards, resume only the target. " +
      "To resume an interrupted copy, run it again without --restart"
  ),
  Command.withShortDescription("Copy a tenant to another store and verify it")
)

const sql = Command.make(
  "sql",
  { schema: Arguments.optionalString("schema", "NAME", "PostgreSQL schema of the store (default: effect_dgen)") },
  ({ schema }) =>
    Effect.flatMap(
      Effect.try({ try: () => PostgresBackend.sql(schema), catch: (error) => error as BackendError }),
      (text) => write(text)
    )
).pipe(Command.withDescription("Print the SQL that creates a PostgreSQL store, or renews its routines and views"))

const vacuumCommand = Command.make(
  "vacuum",
  { store: Arguments.store, json: Arguments.json },
  Effect.fnUntraced(function*(options) {
    const store = yield* selectedStore(options)
    // Opening the store refuses an unrelated database before anything is changed.
    yield* Effect.scoped(openStore(options))
    const result = yield* withProgress((bar) => vacuum(store, bar.show))
    if (options.json) return yield* writeJson(result)
    const freed = result.freedBytes === undefined ? "" : `${result.freedBytes.toLocaleString("en")} bytes freed; `
    yield* writeLine(`${freed}${result.note}`)
  })
).pipe(
  Command.withDescription(
    "Reclaim unused disk space while the application keeps running. On PostgreSQL, this can read the whole store"
  )
)

export const copyCommands = [copyCommand, vacuumCommand, sql] as const
