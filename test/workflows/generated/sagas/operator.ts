/**
 * An operator who does what the tools advise. Each action depends on the words that ask for it, so advice that is missing
 * or wrong shows in the provider's ledger. The operator also notes each problem that should not have needed a person.
 */
import { Clock, Effect, Result } from "effect"
import { Admin, Tenant } from "effect-dgen"
import { listViolated } from "./checkCalls.ts"
import { callsOf, has, historyOf, HOUR, isCall, isUnanswered, type Journal, since } from "./journal.ts"
import type { RetryOptions } from "./probes.ts"
import { FINALIZER, nodesOf, REUSED_NAME, type Saga } from "./program.ts"
import type { Provider } from "./provider.ts"
import { workflowOf } from "./workflows.ts"

export type Problem = Effect.Success<ReturnType<typeof Admin.tenants.problems>>["items"][number]

/** A shorter outage must not need an operator. */
const TOLERATED_MILLIS = 11 * HOUR

/** Longer than any compensation is under way. */
const MANUAL_WORK_MILLIS = 4_000

/** How often the operator retries an execution before interrupting it. */
const MAX_RETRIES = 2

export interface Desk {
  readonly saga: Saga
  readonly provider: Provider
  readonly journal: Journal
  readonly givenUp: Set<string>
  readonly violations: Array<string>
  readonly crashedAt: () => number
}

const commandsFor = (execution: string) => {
  const workflow = workflowOf(execution)._tag
  return {
    retry: (options: RetryOptions) =>
      Effect.result(Tenant.transact(Admin.workflows.retry(workflow, execution, options))),
    resume: Tenant.transact(Admin.workflows.resume(workflow, execution)),
    interrupt: Tenant.transact(Admin.workflows.interrupt(workflow, execution)),
    giveUp: Tenant.transact(Admin.workflows.interrupt(workflow, execution, { unsafe: true }))
  }
}

/** Retries an execution that `SuspendOnFailure` has stopped, or else interrupts it. */
const repair = Effect.fnUntraced(function*({ journal, provider, saga }: Desk, execution: string) {
  const { interrupt, retry } = commandsFor(execution)
  const retries = journal.filter((entry) => entry.execution === execution && has([entry], "retry", "force"))
  if (retries.length === MAX_RETRIES) return yield* interrupt
  const unforced = yield* retry({})
  if (Result.isSuccess(unforced)) return journal.push({ kind: "retry", execution })
  const plan = yield* retry({ dryRun: true })
  const hasArrived = nodesOf(saga.root).some(({ name }) => {
    const history = historyOf(journal, execution, name)
    return (isUnanswered(history) || !has(history, "value")) && provider.countApplied(execution, name) > 0
  })
  const isSafe = /ask the provider/i.test(unforced.failure.message) && !hasArrived && Result.isSuccess(plan) &&
    !plan.success.repeated.some(({ isTransaction }) => isTransaction)
  if (isSafe && Result.isSuccess(yield* retry({ force: true }))) return journal.push({ kind: "force", execution })
  yield* interrupt
})

const namesIn = (text: string): Array<string> =>
  Array.from(
    text.matchAll(new RegExp(`(?:compensation of|that calls) "(?:undo )?(s\\d+|${FINALIZER})"`, "g")),
    (match) => match[1]!
  )

const settleByHand = Effect.fnUntraced(function*(desk: Desk, execution: string, { error, remedy }: Problem) {
  const { givenUp, provider, saga } = desk
  const names = namesIn(error!)
  const isRequest = (name: string) => nodesOf(saga.root).some((node) => node.kind === "request" && node.name === name)
  const settle = Effect.sync(() => {
    for (const name of names) {
      const isOwed = !isRequest(name) || provider.countApplied(execution, name) > 0
      if (isOwed && provider.countUndone(execution, name) === 0) provider.undos.push({ execution, name })
    }
  })
  for (const name of names) givenUp.add(`${execution} ${name}`)
  const { giveUp } = commandsFor(execution)
  const order = remedy.includes("first give it up") ? [giveUp, settle] : [settle, giveUp]
  yield* Effect.all([order[0]!, Effect.sleep(MANUAL_WORK_MILLIS), order[1]!])
})

/** Returns the violations if the compensation of `name` has no reason to wait for an operator. */
const findNeedless = ({ crashedAt, journal, saga }: Desk, execution: string, name: string, now: number) => {
  const history = historyOf(journal, execution, name)
  if (callsOf(history, "undo").some(({ answer }) => answer === "declined")) return []
  const first = since(history, "resume").filter(isCall).find(({ kind }) => kind !== "send")
  // A crash can come between the engine's note of an attempt and the call.
  const waitedMillis = now - Math.min(first?.at ?? Infinity, crashedAt())
  const outageMillis = (saga.crash?.downMillis ?? 0) + (saga.fault?.millis ?? 0)
  return listViolated(`the compensation of ${name} of ${execution} needs an operator`, {
    "after less than eleven hours": Math.min(waitedMillis, outageMillis) < TOLERATED_MILLIS,
    "although it is a transaction": nodesOf(saga.root).some((node) => node.kind === "take" && node.name === name)
  })
}

const handleCompensation = Effect.fnUntraced(function*(desk: Desk, execution: string, problem: Problem) {
  const { journal, provider, saga: { operator }, violations } = desk
  const { giveUp, resume } = commandsFor(execution)
  const parts = problem.error!.split(". Also, ")
  const stuck = parts.filter((part) => !part.includes("is tried again")).flatMap(namesIn)
  const now = yield* Clock.currentTimeMillis
  violations.push(...stuck.flatMap((name) => findNeedless(desk, execution, name, now)))
  const expired = /ask the provider.*`workflows resume`/is.test(problem.remedy)
    ? parts.filter((part) => part.includes("12 hours")).flatMap(namesIn)
    : []
  if (expired.length > 0 && expired.length === namesIn(problem.error!).length) {
    if (expired.every((name) => provider.countUndone(execution, name) > 0)) {
      for (const name of expired) desk.givenUp.add(`${execution} ${name}`)
      return yield* giveUp
    }
    if (expired.every((name) => provider.countUndone(execution, name) === 0)) {
      journal.push({ kind: "resume", execution })
      return yield* resume
    }
  }
  if (stuck.length > 0 || operator === "givesUp") yield* settleByHand(desk, execution, problem)
  else if (operator === "resumes") yield* resume
})

export const handleProblem = Effect.fnUntraced(function*(desk: Desk, problem: Problem) {
  const { _tag, description, error, remedy, subject } = problem
  if (_tag !== "stoppedExecution" || subject._tag !== "Execution") return
  const execution = subject.idempotencyKey!
  // The provider cannot say yet whether such a call arrives.
  if ([...desk.provider.underWay].some((call) => call.execution === execution)) return
  if (description.includes("a compensation or a finalizer")) yield* handleCompensation(desk, execution, problem)
  else if (error?.includes("is called again")) {
    const { fault } = desk.saga
    if (fault?.labels !== REUSED_NAME) desk.violations.push(`${execution} is stopped for no reason: ${error}`)
    else if (fault.millis === Infinity) yield* commandsFor(execution).interrupt
  } else if (remedy.includes("`workflows retry`")) yield* repair(desk, execution)
})
