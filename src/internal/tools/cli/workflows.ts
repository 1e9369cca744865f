/** The output of the command that shows one execution. */
import * as Effect from "effect/Effect"
import { formatTime } from "../admin/format.ts"
import { execute, pages } from "../admin/operation.ts"
import { collect } from "../admin/pages.ts"
import { formatSubject } from "../admin/problem.ts"
import { compareSteps } from "../admin/workflowDetail.ts"
import { executionSteps, formatDeadline, formatStatus, formatStepName, workflowOperations } from "../admin/workflows.ts"
import { view } from "./operations.ts"
import { write, writeJson, writeLine, writeNote } from "./output.ts"
import { formatValueInline, writeTable } from "./values.ts"

export const executionView = view(
  workflowOperations.get,
  Effect.fnUntraced(function*(input, { json, limit }) {
    const detail = yield* execute(workflowOperations.get, { ...input, limit: 1 })
    const bounds = { limit, cursor: input.cursor, scanLimit: Infinity, timeLimitMillis: Infinity }
    const { cursor, items } = yield* collect(pages(executionSteps, input), bounds)
    const steps = items.toSorted(compareSteps)
    if (json) return yield* writeJson({ ...detail, steps: { items: steps, cursor } })
    const lines: ReadonlyArray<readonly [string, string]> = [
      ["workflow", detail.workflow],
      ["id", detail.id],
      ["key", detail.idempotencyKey ?? ""],
      ["status", formatStatus(detail)],
      ["problem", detail.problem?.message ?? ""],
      ["queued", detail.queued?.message ?? ""],
      ["started", formatTime(detail.startedAt)],
      ["updated", formatTime(detail.updatedAt)],
      ["payload", formatValueInline(detail.payload)],
      [
        "result",
        `${formatValueInline(detail.result?.value)} ${detail.result?.stack ?? detail.result?.defect ?? ""}`.trim()
      ],
      ...detail.activities.map(({ attempt, name, startedAt }) =>
        ["activity", `${name}, attempt ${attempt}, since ${formatTime(startedAt)}`] as const
      ),
      ...detail.waits.map((wait) =>
        ["waits for", `${wait.kind} ${formatStepName(wait)} ${formatDeadline(wait)}`] as const
      ),
      ["started by", detail.startedBy ? formatSubject(detail.startedBy) : ""],
      ...detail.parents.map((parent) => ["parent", `${parent.workflow} ${parent.id} (${parent.status})`] as const)
    ]
    for (const [title, text] of lines.filter(([, text]) => text !== "")) {
      for (const [index, line] of text.trimEnd().split("\n").entries()) {
        yield* writeLine(`${(index === 0 ? title : "").padEnd(10)} ${line}`)
      }
    }
    if (steps.length > 0) yield* Effect.andThen(write("\n"), writeTable(steps, executionSteps.columns, false))
    if (cursor !== undefined) yield* writeNote(`there are more steps: pass --all, or --cursor ${cursor}`)
  })
)
