/**
 * The output of `workflows get`. It prints an execution's status, what it waits for and a table of its steps, so that
 * an operator can see how far it has come.
 */
import * as Effect from "effect/Effect"
import { formatTime } from "../../admin/display/format.ts"
import { execute, pages } from "../../admin/operation/operation.ts"
import { collect } from "../../admin/operation/scan.ts"
import { formatSubject } from "../../admin/shared/problem.ts"
import { formatFailure } from "../../admin/workflows/failures.ts"
import { formatMailbox } from "../../admin/workflows/mailboxes.ts"
import {
  executionSteps,
  formatDeadline,
  formatStatus,
  formatStepName,
  workflowOperations
} from "../../admin/workflows/operations.ts"
import { compareSteps } from "../../admin/workflows/steps.ts"
import { listLines } from "../../admin/workflows/unsettled.ts"
import { view } from "../commands/adminOperations.ts"
import { toLines, write, writeFields, writeJson, writeNote } from "../terminal/output.ts"
import { formatValueInline, writeTable } from "../terminal/values.ts"

export const executionView = view(
  workflowOperations.get,
  Effect.fnUntraced(function*(input, { json, limit }) {
    // The steps are read separately below, over as many transactions as they need.
    const detail = yield* execute(workflowOperations.get, { ...input, limit: 1 })
    const { cursor, items } = yield* collect(pages(executionSteps, input), { limit, cursor: input.cursor })
    const steps = items.toSorted(compareSteps)
    if (json) return yield* writeJson({ ...detail, steps: { items: steps, cursor } })
    const { ending, onEnd, result, unsettled } = detail
    const fields: ReadonlyArray<readonly [string, string | undefined]> = [
      ["workflow", detail.workflow],
      ["id", detail.id],
      ["key", detail.idempotencyKey],
      ["status", detail.isTerminated ? `${detail.status}, terminated by an operator` : formatStatus(detail)],
      ["problem", detail.problem?.message],
      ["ending", ending && `${ending.description} That began at ${formatTime(ending.startedAt)}. ${ending.remedy}`],
      ...unsettled === undefined ? [] : listLines(unsettled),
      ["queued", detail.queued?.message],
      ["started", formatTime(detail.startedAt)],
      ["updated", formatTime(detail.updatedAt)],
      ["payload", formatValueInline(detail.payload)],
      ["result", `${formatValueInline(result?.value)} ${result?.stack ?? result?.defect ?? ""}`.trim()],
      ...detail.activities.map(({ attempt, name, startedAt }) =>
        ["activity", `${name}, attempt ${attempt}, since ${formatTime(startedAt)}`] as const
      ),
      ...detail.failures.map((failure) =>
        [failure.hasEnded ? "earlier error" : "failed", formatFailure(failure)] as const
      ),
      ...detail.waits.map((wait) =>
        ["waits for", `${wait.kind} ${formatStepName(wait)} ${formatDeadline(wait)}`] as const
      ),
      ...detail.mailboxes.map((mailbox) => ["mailbox", formatMailbox(mailbox)] as const),
      ["started by", detail.startedBy && formatSubject(detail.startedBy)],
      ["on end", onEnd && `${onEnd.tag} to ${onEnd.definition} ${onEnd.tuid.text}`],
      ...detail.parents.map((parent) => ["parent", `${parent.workflow} ${parent.id} (${parent.status})`] as const)
    ]
    yield* writeFields(10, fields.flatMap(([title, text]) => toLines(title, text?.trimEnd())))
    if (steps.length > 0) {
      yield* Effect.andThen(write("\n"), writeTable(steps, executionSteps.columns, { full: input.full }))
    }
    if (cursor !== undefined) yield* writeNote(`there are more steps: pass --all, or --cursor ${cursor}`)
  })
)
