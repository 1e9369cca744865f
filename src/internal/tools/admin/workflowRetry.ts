/** Retries executions of workflows, and describes what that repeats (rule W17). */
import * as Effect from "effect/Effect"
import * as Schema from "effect/Schema"
import { suggest } from "../../diagnostics/closestNames.ts"
import { CurrentAttempt } from "../../transaction/service.ts"
import * as Layout from "../../workflows/layout.ts"
import * as Retry from "../../workflows/retry.ts"
import { NameNotFound } from "./errors.ts"
import * as Input from "./input.ts"
import { formatElement } from "./tupleSyntax.ts"
import * as List from "./workflowList.ts"

const REFUSALS = {
  status: "only a failed or stopped execution can be retried",
  compensated: "its compensations or workflow finalizers have run, so the steps that it keeps may have been undone. " +
    "Remove it and start it again, or pass --force or { force: true }",
  ambiguous: "the function went on after its latest failed step, and ended with another error. " +
    "Name the step to start from with --from or { from }"
}

/**
 * An execution was not retried, and nothing was changed. `reason` is one of:
 *
 * - `status`: it is neither failed nor stopped.
 * - `compensated`: a compensation or a finalizer of `Workflow.addFinalizer` has run, and `force` is not set.
 * - `ambiguous`: `from` is not set, and the history does not show which step has made the execution fail.
 *
 * @since 0.1.0
 * @category errors
 */
export class RetryRefused extends Schema.TaggedError<RetryRefused>("effect-dgen/Admin/RetryRefused")("RetryRefused", {
  workflow: Schema.String,
  id: Schema.String,
  status: Schema.Literals(Layout.STATUSES),
  reason: Schema.Literals(["status", "compensated", "ambiguous"])
}) {
  override get message(): string {
    return `${Layout.formatAddress(this)} has the status ${this.status}, and cannot be retried: ${
      REFUSALS[this.reason]
    }`
  }
}

/**
 * The options of `Admin.workflows.retry`.
 *
 * @since 0.1.0
 * @category models
 */
export interface RetryOptions {
  /** The name of the first step to discard, with all its attempts. Defaults to the step that has failed. */
  readonly from?: string | undefined
  /** Retries even after a compensation, which is not undone. */
  readonly force?: boolean | undefined
  /** Changes nothing, and returns what a retry would do. It needs no `force`. */
  readonly dryRun?: boolean | undefined
}

/**
 * What a retry does, as returned by `Admin.workflows.retry`.
 *
 * @since 0.1.0
 * @category models
 */
export interface RetryPlan {
  /** The first discarded step. It is `undefined` if no step has failed, so that only the function runs again. */
  readonly from: string | undefined
  /** The discarded work, in its earlier order. Each name appears once. */
  readonly repeated: ReadonlyArray<Retry.RepeatedStep>
  /** Whether a compensation has run, so that the retry needs `force`. */
  readonly isCompensated: boolean
}

export const RETRY_OPTIONS = {
  from: Input.optional(Input.text("Name of the first step to run again (default: the step that has failed)")),
  force: Input.flag("Retry even if compensations have run"),
  dryRun: Input.flag("Only show what would be repeated")
}

type RetryInput = Layout.Address & Input.Decoded<typeof RETRY_OPTIONS>

export const retryExecution = Effect.fnUntraced(function*({ dryRun, force, id, workflow, ...options }: RetryInput) {
  const [tx, address] = [yield* CurrentAttempt, { workflow, id }]
  const state = yield* Effect.flatMap(List.requireExecution(tx, address, false), List.requireIntact)
  const refuse = (reason: RetryRefused["reason"]) => new RetryRefused({ workflow, id, status: state.status, reason })
  if (state.status !== "failed" && state.status !== "stopped") return yield* refuse("status")
  const history = yield* Retry.readHistory(tx, address, state)
  const result = yield* Layout.readEntry(tx, address, "result")
  const failed = options.from === undefined ? Retry.findFailedStep(history, result) : undefined
  // A deployment can fix a defect of the function. An error would only be returned again.
  if (failed?.isCause === false && Retry.hasError(result)) return yield* refuse("ambiguous")
  const from = options.from ?? (failed?.isCause ? failed.name : undefined)
  const atEnd = state.status === "failed" ? Retry.cutAtEnd(history) : undefined
  const cut = from === undefined ? atEnd : Retry.cutBefore(history, from)
  if (from !== undefined && cut === undefined) {
    const [missing, names] = [formatElement(from), Retry.listNames(history).map((name) => formatElement(name))]
    return yield* new NameNotFound({ kind: "step", missing, suggestions: yield* suggest(missing, names) })
  }
  const isCompensated = Retry.isCompensated(history)
  if (isCompensated && !force && !dryRun) return yield* refuse("compensated")
  if (!dryRun) yield* Retry.retry(tx, address, state, history, cut)
  return { from, repeated: cut === undefined ? [] : Retry.listRepeated(history, cut), isCompensated } as RetryPlan
})

/** Maximum number of steps or executions that a report names. */
const MAX_REPORTED = 50

const toLines = (lines: ReadonlyArray<string>): string =>
  [...lines.slice(0, MAX_REPORTED), ...lines.length > MAX_REPORTED ? [`and ${lines.length - MAX_REPORTED} more`] : []]
    .map((line) => `\n- ${line}`).join("")

const formatRepeated = ({ hasSucceeded, kind, name }: Retry.RepeatedStep): string =>
  `${kind} ${formatElement(name)}${hasSucceeded && kind !== "sleep" ? ", which has already succeeded" : ""}`

/** The transactions have their own list, so that the limit of the other cannot hide them. */
export const formatPlan = ({ isCompensated, repeated }: RetryPlan): string => {
  const transactions = repeated.flatMap(({ isTransaction, name }) => isTransaction ? [formatElement(name)] : [])
  return [
    repeated.length === 0
      ? "No step will be repeated."
      : `These will be repeated:${toLines(repeated.map(formatRepeated))}`,
    transactions.length > 0 && `These transactions have committed, and will write again:${toLines(transactions)}`,
    isCompensated && "Compensations have run, and a retry does not undo them. It must be forced."
  ].filter((part) => part !== false).join("\n")
}
