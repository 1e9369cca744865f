/** Tries the retries that must be refused, and checks that a compensation which keeps failing is a problem. */
import { Effect } from "effect"
import { Admin, Tenant } from "effect-dgen"
import { withAttempt } from "../../../../src/internal/store/transaction/attempt/service.ts"
import { readSteps } from "../../../../src/internal/tools/admin/workflows/steps.ts"
import { listViolated } from "./checkCalls.ts"
import { type End, has, historyOf, isCall, isDecision, isUnanswered, type Journal } from "./journal.ts"
import { nodesOf, type Saga } from "./program.ts"
import { Order, workflowOf } from "./workflows.ts"

export type RetryOptions = Parameters<typeof Admin.workflows.retry>[2] & {}

/** Runs a real retry, and rolls it back. A dry run would not be refused. */
const tryRetry = (execution: string, options: RetryOptions) =>
  Effect.gen(function*() {
    const workflow = workflowOf(execution)._tag
    const { id } = yield* Admin.workflows.get(workflow, execution)
    // The steps of `get` would include an attempt that has failed under `SuspendOnFailure`, which is not recorded.
    const readRecorded = withAttempt((tx) =>
      Effect.map(
        readSteps({ tx, address: { workflow, id }, values: false }, { limit: 1_000, cursor: undefined }),
        ({ items }) => items
      )
    )
    const before = yield* readRecorded
    const plan = yield* Admin.workflows.retry(workflow, execution, options)
    const after = yield* readRecorded
    // A request that keeps all its recorded attempts is not discarded, even if the plan repeats a cancelled attempt.
    const keepsAttempts = (name: string) => {
      const [old, kept] = [before, after].map((steps) => steps.filter((step) => step.name === name).length)
      return old! > 0 && kept === old
    }
    const repeated = plan.repeated.map(({ name }) => name).filter((name) => !keepsAttempts(name))
    const discarded = [options.from, ...repeated]
    return yield* Effect.fail({ _tag: "Accepted", discarded } as const)
  }).pipe(Tenant.transact, Effect.flip)

const hasCompensated = (journal: Journal, execution: string): boolean =>
  has(journal.filter((entry) => entry.execution === execution), "find", "undo")

/** `execution` must be failed or stopped. */
export const probeRetries = Effect.fnUntraced(function*(saga: Saga, journal: Journal, { execution, status }: End) {
  const requests = nodesOf(saga.root).flatMap(({ kind, name }) => kind === "request" ? [name] : [])
  const select = (isSelected: (history: ReturnType<typeof historyOf>) => boolean) =>
    requests.filter((name) => isSelected(historyOf(journal, execution, name)))
  const [succeeded, unanswered] = [select((history) => has(history, "value")), select(isUnanswered)]
  const isOver = hasCompensated(journal, execution)
  const violations: Array<string> = []
  for (const from of [undefined, ...succeeded, ...unanswered]) {
    for (const force of isOver ? [true] : [true, false]) {
      const outcome = yield* tryRetry(execution, { from, force })
      const discarded = outcome._tag === "Accepted" ? outcome.discarded : []
      const isFinal = isOver && status === "failed" && outcome._tag === "OperationRefused" &&
        outcome.reason !== "status"
      violations.push(...listViolated(`a retry of ${execution} from ${from}`, {
        "is accepted although compensations have begun": isOver && outcome._tag === "Accepted",
        "discards a request that has succeeded": succeeded.some((name) => discarded.includes(name)),
        "discards a request without an answer, and without force": !force &&
          unanswered.some((name) => discarded.includes(name)),
        "is refused without advice": isFinal &&
          ![/is over/, /twice/, /SuspendOnFailure/].every((words) => words.test(outcome.message))
      }))
    }
  }
  return violations
})

export const probeRetryAll = Effect.fnUntraced(function*(journal: Journal, failed: ReadonlyArray<End>) {
  const { refusals } = yield* Admin.workflows.retryAll(Order._tag, { force: true, dryRun: true })
  return failed
    .filter(({ execution, id }) => hasCompensated(journal, execution) && !refusals.some((refusal) => refusal.id === id))
    .map(({ execution }) => `retryAll accepts ${execution}, although its compensations have begun`)
})

/**
 * `execution` must be suspended, and no problem. Two failures need not be problems yet: one that `Activity.retry` handles,
 * and a `PermanentFailure` while the remaining compensations run.
 */
export const findHiddenFailure = ({ root }: Saga, journal: Journal, { execution }: End) => {
  const last = journal.filter(isCall).findLast((call) => call.execution === execution)
  const isHidden = last !== undefined && last.kind !== "send" && last.end === "failed" && last.answer !== "declined" &&
    !historyOf(journal, execution, last.name).some(isDecision) &&
    nodesOf(root).some(({ kind, name }) => kind === "request" && name === last.name)
  return isHidden ? [`the ${last.kind} of ${last.name} of ${execution} has failed, but is no problem`] : []
}
