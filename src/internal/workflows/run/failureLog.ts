/**
 * Helps a run to decide whether to log an execution's failure, and builds the log entry. If an execution was started
 * with `discard`, for example, nobody receives its failure, which would otherwise go unnoticed.
 *
 * The process that commits a failure logs it once, unless it knows that someone awaits the result: a caller of
 * `execute` in the same engine, or a suspended parent (`Callers`). Callers in other processes are not stored, because
 * that would cost each a commit, so a failure that they receive is logged too.
 *
 * The failures of fibers that the workflow's function has forked are logged separately (`logForkFailures`).
 */
import * as Cause from "effect/Cause"
import * as Effect from "effect/Effect"
import type * as Workflow from "effect/workflow/Workflow"
import { getOrCreate } from "../../base/collections/getOrCreate.ts"
import { formatElement } from "../../base/diagnostics/formatElement.ts"
import { sanitizeText } from "../../base/diagnostics/sanitize.ts"
import { hasSecret } from "../../base/redaction/deriveMask.ts"
import { hideQuotedSecrets } from "../../base/redaction/quotedSecrets.ts"
import { allReads } from "../../base/runtime/eager.ts"
import { isIgnoredCause, logFinalFailure } from "../../base/telemetry/defects.ts"
import { logError, logWarning } from "../../base/telemetry/logging.ts"
import type { Attempt } from "../../store/transaction/attempt/attempt.ts"
import { type Address, formatAddress, type State, toEventKey, Waits } from "../storage/layout.ts"
import { type Frame, type Run, withFrame } from "./runState.ts"

const childKey = ({ id, workflow }: Address): string => toEventKey(["child", workflow, id])

/**
 * The calls of `execute` that are waiting in one engine, by the execution that they await. A call has a `frame` if a
 * workflow has made it.
 */
export class Callers {
  readonly #callers = new Map<string, Set<{ readonly frame: Frame | undefined }>>()

  /** Counts the current fiber as a caller of the execution at `address` while `wait` runs. */
  during<A, E, R>(address: Address, wait: Effect.Effect<A, E, R>): Effect.Effect<A, E, R> {
    return withFrame((frame) => {
      const key = childKey(address)
      const caller = { frame }
      const add = () => getOrCreate(this.#callers, key, () => new Set()).add(caller)
      const remove = (all: Set<object>) => {
        const wasWaiting = all.delete(caller)
        if (wasWaiting && all.size === 0) this.#callers.delete(key)
      }
      return Effect.acquireUseRelease(Effect.sync(add), () => wait, (all) => Effect.sync(() => remove(all)))
    })
  }

  /** Whether a caller or a parent awaits the result. It must run before `tx` wakes the parents, which clears their waits. */
  isAwaited(tx: Attempt, address: Address, parents: ReadonlyArray<Address>): Effect.Effect<boolean> {
    const key = childKey(address)
    // A parent that still has events to replay does not count, because one may be a timeout that ends this wait. Nor
    // does one that has interrupted the execution, and only waits for its end.
    const receives = ({ endings, loop }: Run) => loop.marks.next === undefined && !endings.children.has(key)
    const hasCaller = [...this.#callers.get(key) ?? []].some(({ frame }) => frame === undefined || receives(frame.run))
    if (hasCaller) return Effect.succeed(true)
    // A suspended parent has stored what it waits for.
    return Effect.map(
      allReads(parents.map(({ id, workflow }) => Waits.in(tx.prefix, [workflow]).get(tx, [id], "snapshot"))),
      (entries) => entries.some((entry) => JSON.stringify(entry?.value ?? []).includes(key))
    )
  }
}

/** The key is left out if the payload, from which it is derived, has a secret. */
const visibleIdempotencyKey = (workflow: Workflow.Any, state: State | undefined): string | undefined =>
  hasSecret(workflow.payloadSchema) ? undefined : state?.key

/** Returns the attributes that name an execution in log lines, spans and reports. */
export const idsOf = (workflow: Workflow.Any, address: Address, state?: State): Record<string, string> => {
  const key = visibleIdempotencyKey(workflow, state)
  return { workflow: address.workflow, executionId: address.id, ...key !== undefined && { key: sanitizeText(key) } }
}

/** Returns the log entry of a failure. `cause` must hold decoded errors, so that their redacted parts are hidden. */
export const describeFailure = ({ address, lease, owner }: Run, problem: string, cause: Cause.Cause<unknown>) => {
  const key = visibleIdempotencyKey(owner.workflow, lease.state)
  return {
    text: `${formatAddress(address)}${key === undefined ? "" : `, key ${formatElement(key)}`}: ${problem}`,
    ids: idsOf(owner.workflow, address, lease.state),
    cause
  }
}

/** Whether the failure with which a run ends goes to the `ErrorReporter`. A defect is reported only once. */
export const needsReport = (run: Run, cause: Cause.Cause<unknown>): boolean =>
  !isIgnoredCause(cause) && !run.reportedDefects.covers(cause)

/**
 * Logs the failures of forked fibers that nothing has joined yet. A typed error is only a warning, because the function
 * may still join the fiber and handle it.
 */
export const logForkFailures = (run: Run): Effect.Effect<void> => {
  const { causes } = run.services.forkFailures
  const logs = Array.from(causes.values(), (original) => {
    const cause = hideQuotedSecrets(original, run.valuesWithSecrets, "defects")
    if (!Cause.hasDies(cause)) {
      return logWarning(`${formatAddress(run.address)}: a forked branch has failed before it was joined`, cause)
    }
    const failure = describeFailure(run, "a forked branch has died", cause)
    if (run.reportedDefects.covers(cause)) return logError(failure.text, cause)
    run.reportedDefects.add(cause)
    return logFinalFailure({ name: "WorkflowDefect", ...failure })
  })
  causes.clear()
  return Effect.all(logs, { discard: true })
}
