/** All tables of the library and their rules. The consistency check and the key layout are derived from them. */
import * as Persistence from "../../../persistence/layout.ts"
import { tablesOf } from "../../../table/catalog.ts"
import * as Key from "../../../table/key.ts"
import * as Table from "../../../table/table.ts"
import * as Value from "../../../table/value.ts"
import * as Activity from "../../../tenant/activityRows.ts"
import * as Tenant from "../../../tenant/layout.ts"
import * as Workflows from "../../../workflows/layout.ts"
import { PERSISTENCE_RULES } from "./persistence.ts"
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
  undeclared("p"),

  // Servers
  undeclared("h"),
  undeclared("m"),
  undeclared("d"),
  undeclared("reconciler"),
  undeclared("s"),
  undeclared("e"),

  // Jobs
  undeclared("j"),
  undeclared("a"),

  // Workflows
  Workflows
])

export const RULES = [
  // Tenant
  ...PERSISTENCE_RULES,
  // Servers

  // Jobs

  // Workflows
  ...WORKFLOW_RULES
]
