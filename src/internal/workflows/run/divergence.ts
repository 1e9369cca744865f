/**
 * Decides whether a replay of a workflow follows its history, and describes the difference if not. Without this, a
 * deployment that renames the activity "charge" would make a replay find no result for it, and charge again. Real runs
 * and `Deployment.check` share these functions, so that a check predicts what a run does.
 *
 * A _run_ is one pass through the workflow's function. An _event_, such as an activity's end or a timer, ends a _wait_
 * of that function. A _patch_ is a change guarded by `DgenWorkflow.patched`, and a replay must reach each one that an
 * earlier run has taken.
 *
 * `marks` says which events earlier runs have received, awaited and cancelled. A _primitive_ is a latch, a semaphore or
 * the like, whose release is not recorded.
 *
 * A run is _behind_ until its function is where the earlier runs have left it. If it is behind, and can receive no event,
 * it has diverged, unless something outside the execution may still let it continue.
 */
import * as Cause from "effect/Cause"
import * as Exit from "effect/Exit"
import { formatThrownMessage } from "../../base/diagnostics/formatError.ts"
import { sanitizeText } from "../../base/diagnostics/sanitize.ts"
import { hasSecret } from "../../base/redaction/deriveMask.ts"
import { MAX_OPS, type Wait } from "../replay/eventLoop.ts"
import { type Ending, keyOfId } from "../replay/marks.ts"
import { formatEvent } from "../storage/layout.ts"
import type { Run } from "./runState.ts"

/** Time for which a run waits for something other than an event before it reports that. */
export const HOLD_TIMEOUT_MILLIS = 10_000

/** Number of iterations after which a run yields to the process. */
export const ITERATIONS_PER_SLICE = 256

/** The key for which a function that has ended waits until its finalizers may run. */
export const END = "end"

/** The key for which a function then waits until the driver has encoded its value, or has interrupted its children. */
export const PREPARED = "prepared"

export const SPINNING = `the function has run ${MAX_OPS} operations without waiting, so it may be in an endless ` +
  "loop. In a loop, give each activity, sleep and deferred a new name in each round"

export const BLOCKED = `the function has waited over ${HOLD_TIMEOUT_MILLIS / 1_000} seconds for something that is ` +
  "not an event, such as a promise or a semaphore"

const DIVERGENCE_ADVICE = "Roll back, or guard the change with DgenWorkflow.patched. If the code is unchanged, the " +
  "likely cause is Date.now() or another changing value outside an activity. Read the time with DateTime.now"

/** Maximum number of waits that a message names. */
const MAX_NAMED_WAITS = 3

export const endingOf = ({ functionExit }: Run): Ending | undefined =>
  functionExit && (Exit.isSuccess(functionExit) ? "succeeded" : "failed")

/**
 * Whether the replay has yet to open a wait that an earlier run had open. That is excused if fewer fibers are blocked
 * than at the suspension: a shared latch that has opened since then may win a race before its timer starts.
 */
const lacksWaits = (run: Run): boolean => {
  const { fibers, marks } = run.loop
  const isReleased = !fibers.isBusy && fibers.blockedCount < marks.blockedAtSeal && endingOf(run) !== "failed"
  return marks.missing.size > 0 && !isReleased
}

/** With `asker`, only the patches of the function itself must have been reached, and not those of its finalizers. */
export const isBehind = (run: Run, asker?: "function"): boolean => {
  const { counts, marks } = run.loop
  const hasMarksAhead = marks.next !== undefined || marks.end !== undefined || counts.cancelled > 0
  return hasMarksAhead || lacksWaits(run) || run.patches.findMismatch(asker) !== undefined
}

/** Whether the finalizers of a function that has ended may run. */
export const mayEnd = (run: Run): boolean => {
  const { end, pending } = run.loop.marks
  if (end !== undefined) return end.ending === endingOf(run) && !pending.has(end.afterId)
  // A function can end although one of its branches has stopped the run.
  const awaitsInterrupt = run.mismatch !== undefined && !run.isFinalizing
  return !run.owner.isReadOnly && !awaitsInterrupt && !isBehind(run, "function")
}

/** Lets the function end, or delivers its next recorded event. Returns `false` if it can do neither. */
export const deliver = (run: Run): boolean => {
  if (run.functionExit !== undefined && mayEnd(run)) {
    const wasWaiting = run.loop.release(END)
    if (wasWaiting) return true
  }
  return run.loop.deliver()
}

const listWaits = ({ loop }: Run): ReadonlyArray<Wait> =>
  [...loop.waits.values()].filter(({ isOrdered, kind }) => isOrdered && kind !== "manual")

/**
 * Whether a run that is behind must wait for a semaphore or another primitive, which others can hold for any time. The
 * primitive may also be the function's own. A function that has done something unexpected therefore waits only while
 * `isPatient`: for `HOLD_TIMEOUT_MILLIS` after its latest event.
 */
export const mayCatchUp = (run: Run, { isPatient }: { readonly isPatient: boolean }): boolean => {
  const { fibers, isCaughtUp, marks } = run.loop
  if (fibers.blockedCount === 0 || isCaughtUp) return false
  if (isPatient) return true
  const hasEndedEarly = run.functionExit !== undefined && !run.isFinalizing
  return !hasEndedEarly && !listWaits(run).some(({ id }) => marks.isUnexpected(id))
}

const describeHistory = (run: Run): string | undefined => {
  const { end, missing: [missing], next, pending } = run.loop.marks
  if (end !== undefined && !pending.has(end.afterId)) {
    return `the function has ${end.ending} after ${formatEvent(keyOfId(end.afterId))} in an earlier run`
  }
  if (next !== undefined) return `the history continues with ${formatEvent(keyOfId(next.id))}`
  if (lacksWaits(run)) return `an earlier run has waited for ${formatEvent(keyOfId(missing!))}`
  const cancelled = listWaits(run).find(({ wasCancelled }) => wasCancelled)
  return cancelled && `an earlier run has cancelled ${formatEvent(cancelled.key)}`
}

const describeCode = (run: Run): string => {
  const exit = run.isFinalizing ? run.exit : run.functionExit
  if (exit !== undefined) {
    if (Exit.isSuccess(exit)) return "returns"
    const defect = hasSecret(run.owner.workflow.payloadSchema) ? undefined : exit.cause.reasons.find(Cause.isDieReason)
    return defect === undefined ? "fails" : `fails (${sanitizeText(formatThrownMessage(defect.defect), 500)})`
  }
  const waits = listWaits(run)
  const unexpected = waits.filter(({ id }) => run.loop.marks.isUnexpected(id))
  const names = (unexpected.length > 0 ? unexpected : waits).slice(0, MAX_NAMED_WAITS).map(({ key, kind }) =>
    `${kind === "call" ? "calls" : "waits for"} ${formatEvent(key)}`
  )
  return names.join(" and ") || "waits for no event"
}

/** Says what the history of a run that is behind requires, and what the code does in its place. */
export const describeDivergence = (run: Run): string => {
  const recorded = describeHistory(run)
  const patch = run.patches.findMismatch() ?? run.patches.describePassed()
  if (recorded === undefined) return patch!
  const advice = patch === undefined ? DIVERGENCE_ADVICE : `Also, ${patch}`
  return `${recorded}, but the code now ${describeCode(run)}. ${advice}`
}
