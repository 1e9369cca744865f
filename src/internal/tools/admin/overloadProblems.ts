/** Finds the definitions whose calls are being rejected (`server/admission/rejections.ts`). */
import { sanitizeText } from "../../base/diagnostics/sanitize.ts"
import { toDateTime } from "../../jobs/definition/model.ts"
import { parseRejectionRow } from "../../server/admission/rejections.ts"
import type { Registry } from "./liveness.ts"

export const overloadProblems = ({ processes }: Registry, nowMillis: number) => {
  const rows = processes.flatMap(({ roles }) =>
    [...roles.values()].flatMap((row) => parseRejectionRow(row, nowMillis) ?? [])
  )
  return Array.from(Map.groupBy(rows, ({ definition }) => definition), ([definition, group]) => ({
    _tag: "overloaded" as const,
    subject: { _tag: "Definition" as const, definition: sanitizeText(definition) },
    description: `Calls fail with Overloaded in ${group.length} ${group.length === 1 ? "process" : "processes"}.`,
    startedAt: toDateTime(Math.min(...group.map(({ startedMillis }) => startedMillis))),
    remedy:
      "If its servers have other problems, solve those. Otherwise add processes, speed up the store or reduce the load."
  }))
}
