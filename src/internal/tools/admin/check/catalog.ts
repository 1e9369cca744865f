/** All tables of the library and their rules. The consistency check and the key layout are derived from them. */
import * as JobLayout from "../../../jobs/definition/layout.ts"
import * as Schedules from "../../../jobs/schedules/row.ts"
import * as JobManifest from "../../../jobs/storage/manifest.ts"
import * as JobParents from "../../../jobs/storage/parents.ts"
import * as RateLimits from "../../../jobs/storage/rateLimits.ts"
import * as JobRow from "../../../jobs/storage/row.ts"
import * as JobSettings from "../../../jobs/storage/settings.ts"
import * as Persistence from "../../../persistence/layout.ts"
import * as Outboxes from "../../../server/outbox/layout.ts"
import { tablesOf } from "../../../table/catalog.ts"
import * as Key from "../../../table/key.ts"
import * as Table from "../../../table/table.ts"
import * as Value from "../../../table/value.ts"
import * as Activity from "../../../tenant/activityRows.ts"
import * as Tenant from "../../../tenant/layout.ts"
import * as Processes from "../../../tenant/processTables.ts"
import * as Workflows from "../../../workflows/layout.ts"
import { JOB_RULES } from "./jobs.ts"
import { OUTBOX_RULES } from "./outbox.ts"
import { PERSISTENCE_RULES } from "./persistence.ts"
import { PROCESS_RULES } from "./processes.ts"
import { WORKFLOW_RULES } from "./workflows.ts"

const undeclared = (name: string) => ({
  table: Table.make(Table.Library, name, { key: [Key.raw("rest")], value: Value.bytes, about: "Undeclared." })
})

export const TABLES = tablesOf([
  // Tenant
  Activity,
  Persistence,
  Tenant,

  // Processes
  Processes,

  // Servers
  undeclared("h"),
  undeclared("m"),
  undeclared("d"),
  undeclared("reconciler"),
  undeclared("s"),
  undeclared("e"),

  // Jobs
  JobLayout,
  JobRow,
  JobParents,
  RateLimits,
  JobSettings,
  JobManifest,
  Schedules,
  Outboxes,

  // Workflows
  Workflows
])

export const RULES = [
  // Tenant
  ...PERSISTENCE_RULES,
  ...PROCESS_RULES,
  // Servers

  // Jobs
  ...JOB_RULES,
  ...OUTBOX_RULES,

  // Workflows
  ...WORKFLOW_RULES
]
