/**
 * An operator who does what the tools advise, and nothing else. Each action depends on the words that ask for it, so
 * advice that is missing or wrong shows in the provider's ledger.
 */
import { Effect, Result } from "effect"
import { Admin, Tenant } from "effect-dgen"
import { nodesOf, type Saga } from "./program.ts"
import { ARRIVAL_MILLIS, type Provider } from "./provider.ts"
import { Order } from "./workflows.ts"

type Problem = Effect.Success<ReturnType<typeof Admin.tenants.problems>>["items"][number]
type Options = Parameters<typeof Admin.workflows.retry>[2] & {}

export const makeOperator = ({ operator, root }: Saga, { isInEffect, ledger }: Provider) => {
  const requests = new Set(nodesOf(root).flatMap((node) => node.kind === "request" ? [node.name] : []))
  const inEffect = (execution: string) => ledger.filter((line) => line.execution === execution && line.undone === 0)
  /** The executions that were retried after a failure under `SuspendOnFailure`. After the next, they are interrupted. */
  const retried = new Set<string>()

  const retry = (workflow: string, execution: string, options: Options) =>
    Effect.result(Effect.map(Tenant.transact(Admin.workflows.retry(workflow, execution, options)), (plan) => {
      for (const line of inEffect(execution)) line.isDiscarded ||= plan.repeated.some(({ name }) => name === line.name)
      return plan
    }))

  const settleByHand = Effect.fnUntraced(function*(workflow: string, execution: string, { error, remedy }: Problem) {
    const settle = Effect.sync(() => {
      for (const line of inEffect(execution)) if (error?.includes(`the compensation of "${line.name}"`)) line.undone++
    })
    const giveUp = Tenant.transact(Admin.workflows.interrupt(workflow, execution, { unsafe: true }))
    const order = remedy.includes("first give it up") ? [giveUp, settle] : [settle, giveUp]
    // Work by hand takes a while.
    yield* Effect.all([order[0]!, Effect.sleep(ARRIVAL_MILLIS), order[1]!])
  })

  const handle = Effect.fnUntraced(function*(problem: Problem) {
    const { _tag, error, remedy, subject } = problem
    if (_tag !== "stoppedExecution" || subject._tag !== "Execution") return
    const [workflow, execution] = [subject.workflow, subject.idempotencyKey!]
    if (remedy.includes("`workflows retry`")) {
      const isRetried = !retried.has(execution) && Result.isSuccess(yield* retry(workflow, execution, {}))
      retried.add(execution)
      if (!isRetried) yield* Tenant.transact(Admin.workflows.interrupt(workflow, execution))
    } else if (remedy.includes("by hand") && !(operator.isPatient && error?.includes("is tried again"))) {
      yield* settleByHand(workflow, execution, problem)
    }
  })

  /** Asks the provider, and returns the options that a refusal asks for. */
  const decide = Effect.fnUntraced(function*(execution: string, refusal: string) {
    const dryRun = (options: Options) =>
      Effect.orDie(Tenant.transact(Admin.workflows.retry(Order._tag, execution, { ...options, dryRun: true })))
    const { from: failed, keys, kept } = yield* dryRun({})
    const isNamed = (name: string) =>
      kept.includes(name) ||
      refusal.includes("every request that was undone") && refusal.includes("a compensable step that failed")
    const undone = keys.map(({ name }) => name).filter((name) =>
      requests.has(name) && !isInEffect(execution, name) && isNamed(name)
    )
    // The earliest step is the one from which a retry repeats the most.
    const steps = [...undone, ...failed === undefined ? [] : [failed]]
    const plans = yield* Effect.forEach(steps, (from) => Effect.option(Effect.sandbox(dryRun({ from }))))
    const [earliest] = plans.flatMap((plan) => plan._tag === "Some" ? [plan.value] : [])
      .sort((a, b) => b.repeated.length - a.repeated.length)
    return { from: earliest?.from, undone }
  })

  const retryFailed = Effect.fnUntraced(function*(execution: string, retriesAll: boolean) {
    const first = yield* retry(Order._tag, execution, {})
    if (Result.isSuccess(first) || first.failure._tag !== "OperationRefused" || first.failure.reason === "status") {
      return
    }
    const options = yield* decide(execution, first.failure.message)
    if (retriesAll) yield* Effect.ignore(Admin.workflows.retryAll(Order._tag, options))
    else yield* retry(Order._tag, execution, options)
  })

  return {
    handleProblems: Effect.flatMap(Admin.tenants.problems(), ({ items }) => Effect.forEach(items, handle)),
    /** With `retryAll`, the options that fit the first order are tried on all. Those that it skips are retried one by one. */
    retryOrders: Effect.fnUntraced(function*(failed: ReadonlyArray<string>) {
      if (operator.retriesAll && failed.length > 0) yield* retryFailed(failed[0]!, true)
      for (const execution of failed) yield* retryFailed(execution, false)
    })
  }
}
