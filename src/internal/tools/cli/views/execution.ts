/**
 * The output of `workflows get`. It prints an execution's status, what it waits for and a table of its steps, so that
 * an operator can see how far it has come.
 */
import * as Effect from "effect/Effect"
import { summarizeError } from "../../admin/display/errorSummary.ts"
import { formatTime } from "../../admin/display/format.ts"
import { CUT_OFF_ADVICE, MAX_CHILDREN_AMONG_STEPS } from "../../admin/display/steps.ts"
import { printElement } from "../../admin/display/tupleSyntax.ts"
import { execute, pages } from "../../admin/operation/operation.ts"
import { collect } from "../../admin/operation/scan.ts"
import { formatSubject } from "../../admin/shared/problem.ts"
import { formatChildCounts, MAX_EXAMINED_CHILDREN } from "../../admin/workflows/children.ts"
import { formatFailure } from "../../admin/workflows/failures.ts"
import { formatName } from "../../admin/workflows/list.ts"
import { formatMailbox } from "../../admin/workflows/mailboxes.ts"
import {
  executionSteps,
  formatDeadline,
  formatStatus,
  formatStepName,
  workflowOperations
} from "../../admin/workflows/operations.ts"
import { compareSteps, type StepRow } from "../../admin/workflows/steps.ts"
import { listLines } from "../../admin/workflows/unsettled.ts"
import { view } from "../commands/adminOperations.ts"
import { toLines, write, writeFields, writeJson, writeNote } from "../terminal/output.ts"
import { formatValueInline, writeTable } from "../terminal/values.ts"

/** A parent with many children shows only this many of its waits for them. */
const MAX_AWAITED_CHILDREN = 5

const formatWait = (wait: StepRow): string => {
  const { call, childStatus, kind, mailbox } = wait
  if (mailbox !== undefined) return `value ${mailbox.number} of the mailbox ${printElement(mailbox.name)}`
  return [
    kind,
    formatStepName(wait),
    childStatus && `(${childStatus})`,
    formatDeadline(wait),
    call?.deadLetter && `after: ${summarizeError(call.deadLetter.cause)}`
  ].filter(Boolean).join(" ")
}

export const executionView = view(
  workflowOperations.get,
  Effect.fnUntraced(function*(input, { json, limit }) {
    // The steps are read separately below, over as many transactions as they need.
    const detail = yield* execute(workflowOperations.get, { ...input, limit: 1 })
    const children = yield* execute(workflowOperations.countChildren, { ...input, limit: MAX_EXAMINED_CHILDREN })
    const withoutChildren = !json && limit < Infinity && children.total > MAX_CHILDREN_AMONG_STEPS
    const { cursor, items } = yield* collect(pages(executionSteps, { ...input, withoutChildren }), {
      limit,
      cursor: input.cursor
    })
    const steps = items.toSorted(compareSteps)
    if (json) return yield* writeJson({ ...detail, children, steps: { items: steps, cursor } })
    const hidden = withoutChildren
      ? detail.waits.filter(({ kind }) => kind === "child").slice(MAX_AWAITED_CHILDREN)
      : []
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
      ...detail.waits.filter((wait) => !hidden.includes(wait)).map((wait) => ["waits for", formatWait(wait)] as const),
      ["waits for", hidden.length > 0 ? "further children" : undefined],
      ["children", children.total > 0 ? formatChildCounts(children) : undefined],
      ...detail.mailboxes.map((mailbox) => ["mailbox", formatMailbox(mailbox)] as const),
      ["started by", detail.startedBy && formatSubject(detail.startedBy)],
      ["on end", onEnd && `${onEnd.tag} to ${onEnd.definition} ${onEnd.tuid.text}`],
      ...detail.parents.map((parent) =>
        ["parent", `${parent.workflow} ${formatName(parent)} (${parent.status})`] as const
      )
    ]
    yield* writeFields(10, fields.flatMap(([title, text]) => toLines(title, text?.trimEnd())))
    if (steps.length > 0) {
      yield* Effect.andThen(write("\n"), writeTable(steps, executionSteps.columns, { full: input.full }))
    }
    if (withoutChildren) {
      yield* writeNote("`workflows children` lists the children, and --status failed the failed ones")
    }
    if (steps.some(({ isCutOff }) => isCutOff)) yield* writeNote(CUT_OFF_ADVICE)
    if (cursor !== undefined) yield* writeNote(`there are more steps: pass --all, or --cursor ${cursor}`)
  })
)
