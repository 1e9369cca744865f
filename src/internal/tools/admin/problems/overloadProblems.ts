/**
 * The part of `Admin.tenants.problems` that shows overloads. Only the process that rejects or delays requests knows of
 * one, so it writes a row beside its roles in the process registry (`store/monitoring/overloadReport.ts`). The rows of
 * each definition become one problem. The definition `null` stands for requests other than calls.
 */
import { sanitizeText } from "../../../base/diagnostics/sanitize.ts"
import { toDateTime } from "../../../jobs/definition/model.ts"
import { parseOverloadRow } from "../../../store/monitoring/overloadReport.ts"
import type { Registry } from "../shared/liveness.ts"

const describe = (definition: string | null, processes: string) =>
  definition === null
    ? {
      subject: { _tag: "Store" as const },
      description: `Transactions, reads or casts wait too long for the store in ${processes}.`,
      remedy: "Add processes, speed up the store or reduce the load."
    }
    : {
      subject: { _tag: "Definition" as const, definition: sanitizeText(definition) },
      description: `Calls fail with Overloaded in ${processes}.`,
      remedy: "If the definition's servers have other problems, solve those first. Otherwise add processes, speed up " +
        "the store or reduce the load."
    }

export const overloadProblems = ({ processes }: Registry, nowMillis: number) => {
  const rows = processes.flatMap(({ roles }) =>
    [...roles.values()].flatMap((row) => parseOverloadRow(row, nowMillis) ?? [])
  )
  return Array.from(Map.groupBy(rows, ({ definition }) => definition), ([definition, group]) => ({
    _tag: "overloaded" as const,
    startedAt: toDateTime(Math.min(...group.map(({ startedMillis }) => startedMillis))),
    ...describe(definition, `${group.length} ${group.length === 1 ? "process" : "processes"}`)
  }))
}
