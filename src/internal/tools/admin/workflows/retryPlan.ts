/**
 * The plan for retrying a workflow execution, and its text in dry runs, confirmations and refusals. A retry can repeat
 * side effects, so the operator first sees which steps run again, which are kept and which idempotency keys change.
 *
 * A _step_ is a recorded activity, sleep, deferred or child. A _provider_ is another system, such as a payment service,
 * that ignores a request whose idempotency key it has seen. The operator decides with three options: `from` is the
 * first step to run again, `undone` names the keys whose requests were reversed, and `force` accepts the listed risks.
 * For example, if a compensation has refunded "charge", `undone` gives it a new key, so that the retry charges again.
 */
import { sortByDistance } from "../../../base/diagnostics/closestNames.ts"
import type { RepeatedStep } from "../../../workflows/retry/fromStep.ts"
import type { CompensationStep, RetryKey } from "../../../workflows/retry/retryKeys.ts"
import { printElement } from "../display/tupleSyntax.ts"

/**
 * What a retry does, as returned by `Admin.workflows.retry`.
 *
 * @stability unstable
 */
export interface RetryPlan {
  /** The first discarded step. It is `undefined` if no step has failed, so that only the function runs again. */
  readonly from: string | undefined
  /** The discarded work, in its earlier order. Each name appears once. */
  readonly repeated: ReadonlyArray<RepeatedStep>
  /** The activities, children and elements of queues that have succeeded and do not run again. They count as still in effect. */
  readonly kept: ReadonlyArray<string>
  /**
   * The workflows and `DurableQueue`s in which work was started at or after `from`. That work goes on with its payload, and
   * the retry starts more beside it if its idempotency key turns out different.
   */
  readonly startedLater: ReadonlyArray<string>
  /** The names of the signals that `discardSignals` discards. */
  readonly discardedSignals: ReadonlyArray<string>
  /** The execution's idempotency keys, in order of name. Those of a child belong to the child's own retry. */
  readonly keys: ReadonlyArray<RetryKey>
  /** Whether a compensation has run, so that the retry needs `from` and `undone`. */
  readonly isCompensated: boolean
  /** The steps of those compensations, in their order. */
  readonly compensations: ReadonlyArray<CompensationStep>
  /** Whether a parent has received the failure. It keeps that result unless it is retried too. */
  readonly isSeenByParent: boolean
  /** Describes everything for which the retry needs `force`. It is empty if the retry needs none. */
  readonly needsForce: ReadonlyArray<string>
}

/**
 * Advice for starting a removed execution again. Its idempotency keys derive from whatever starts it, so a second
 * attempt of the same job would give it the same keys.
 */
export const RESTART_ADVICE = "Start it again from outside, and not through a retry of the job that started it: " +
  "that would repeat its idempotency keys, so a provider would not charge again."

/** Returns a sentence with the first `max` items, or nothing if there are none. */
export const sentence = (start: string, items: ReadonlyArray<string>, max = 30): string =>
  items.length === 0 ? "" : `${start}: ${items.slice(0, max).join("; ")}${items.length > max ? "; and more" : ""}. `

/**
 * Lists the steps that run again. Committed transactions get their own sentence, so that they stay visible when a long
 * list of other steps is cut off.
 */
export const formatRepeated = (repeated: ReadonlyArray<RepeatedStep>): string => {
  const select = (isSelected: (step: RepeatedStep) => boolean) =>
    repeated.filter(isSelected).map(({ kind, name }) => `${kind} ${printElement(name)}`)
  return repeated.length === 0 ? "No step is repeated. " : [
    sentence("Runs again", select((step) => !step.hasSucceeded)),
    sentence("Has succeeded, and runs a second time", select((step) => step.hasSucceeded && !step.isTransaction)),
    sentence("Has committed its transaction, and writes a second time", select((step) => step.isTransaction))
  ].join("")
}

export const formatStartedLater = (names: ReadonlyArray<string>): string =>
  sentence(
    "Was started at or after that step, and keeps its payload",
    names.map((name) => printElement(name))
  )

const formatNames = (items: ReadonlyArray<{ readonly name: string }>) => items.map(({ name }) => printElement(name))

/** Lists the keys by what the retry does with them. `isSpent` means that a discarded compensation has used the key. */
const formatKeys = (keys: ReadonlyArray<RetryKey>): string => {
  const select = (isSelected: (key: RetryKey) => boolean) => formatNames(keys.filter(isSelected))
  return [
    sentence("Keys that change, so that a provider acts again", select((key) => key.isChanged)),
    sentence("Keys that stay the same", select((key) => !key.isChanged && !key.isSpent)),
    sentence("Keys of compensations, which change if any key is undone", select((key) => !key.isChanged && key.isSpent))
  ].join("")
}

export const formatUnknownKey = (name: string, known: ReadonlyArray<string>): string => {
  const closest = sortByDistance(name, known).map((other) => printElement(other))
  const keys = sentence("Its keys are", closest) || "It has recorded none. "
  return `names ${printElement(name)}, but the execution has recorded no such key. ${keys}` +
    "Only names that it has passed to DgenWorkflow.idempotencyKey count, and not those of its children"
}

/** Shows what an operator needs in order to choose `from` and `undone`. */
export const formatUndoing = ({ compensations, from, kept, keys }: RetryPlan): string =>
  [
    sentence("Compensations that have succeeded", formatNames(compensations.filter((step) => step.hasSucceeded))),
    sentence(
      "Compensations that have failed, but may have taken effect",
      formatNames(compensations.filter((step) => !step.hasSucceeded))
    ),
    sentence(
      `Kept${from === undefined ? "" : ` by a retry from ${printElement(from)}`}, and counted as still in effect`,
      kept.map((name) => printElement(name))
    ) || "No step is kept. ",
    formatKeys(keys) || "No key is recorded. ",
    "These are the keys of DgenWorkflow.idempotencyKey, whereas Activity.idempotencyKey never changes: not between " +
    "tenants, after a removal, or with undone. "
  ].join("")

export const formatNeedsForce = ({ needsForce }: RetryPlan): string =>
  needsForce.length === 0
    ? ""
    : `The retry needs --force or { force: true }, which overrides all of the following. ${needsForce.join(" ")} `

export const formatPlan = (plan: RetryPlan): string => {
  const { isCompensated, isSeenByParent, keys, repeated } = plan
  return [
    formatRepeated(repeated),
    formatStartedLater(plan.startedLater),
    sentence("Signals that are discarded", plan.discardedSignals.map((name) => printElement(name))),
    isCompensated ? "Compensations have run, so the retry needs both from and undone. " : "",
    isCompensated || keys.length > 0 ? formatUndoing(plan) : "",
    formatNeedsForce(plan),
    isSeenByParent ? "A parent has received the failure, and gets the new result only if it is retried too." : ""
  ].join("").trimEnd()
}
