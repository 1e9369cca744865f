/** The part of `Admin.tenants.problems` that shows the executions which an operator must settle by hand. */
import * as Effect from "effect/Effect"
import { run, say } from "../display/wording.ts"
import type { PageReader } from "../operation/scan.ts"
import { listUnsettled, type UnsettledRow } from "../workflows/settle.ts"

const toProblem = ({ id, idempotencyKey, listedAt, status, summary, workflow }: UnsettledRow) => ({
  _tag: "unsettledExecution" as const,
  subject: { _tag: "Execution" as const, workflow, id, ...idempotencyKey !== undefined && { idempotencyKey } },
  description: `The execution (${status}) may have left something in effect that the engine will not undo.`,
  startedAt: listedAt,
  remedy: say`${run("workflows.get")}, which says when it is safe to undo that by hand. Afterwards
    ${run("workflows.settle")}.`,
  error: summary
})

export const unsettledReader: PageReader<ReturnType<typeof toProblem>, never> = (limit, cursor, scanLimit) =>
  Effect.map(
    Effect.orDie(listUnsettled({ limit: Math.min(limit, scanLimit), cursor })),
    (page) => ({ ...page, items: page.items.map(toProblem) })
  )
