/** What others do while a saga calls its server: bills arrive, and an operator kills the server, handles dead letters and retries. */
import { Effect, Result } from "effect"
import { Admin, DurableMailbox, Tenant } from "effect-dgen"
import { Bank, Bills } from "./bank.ts"
import { counterOf, readCounter } from "./counters.ts"
import { type Desk, detailOf, hasEnded } from "./decisions.ts"
import { type End, has } from "./journal.ts"
import { nodesOf } from "./program.ts"
import { Order, workflowOf } from "./workflows.ts"

/** How often the operator retries an execution before giving up. */
export const MAX_RETRIES = 2

/** Sends each bill twice, as a sender does whose first answer was lost. */
const sendBills = Effect.fnUntraced(function*({ journal, saga }: Desk, execution: string) {
  let stored = 0
  for (const millis of saga.bank!.billMillis) {
    const name = `bill${stored + 1}`
    const send = DurableMailbox.send(Bills, { workflow: Order, key: execution, value: name })
    if (Result.isFailure(yield* Effect.result(Effect.delay(send, millis)))) continue
    stored++
    journal.push({ kind: "stored", execution, name })
    yield* Effect.ignore(send)
  }
})

export const startBankEvents = Effect.fnUntraced(function*(desk: Desk) {
  const { bank, orders, root } = desk.saga
  if (nodesOf(root).some((node) => node.kind === "serverCall" && node.paysBill)) {
    for (const { name } of orders) yield* Effect.forkScoped(sendBills(desk, name))
  }
  if (bank?.killMillis === undefined) return
  const kill = Effect.flatMap(Bank.client({ tuid: ["b"] }), ({ kill }) => kill)
  yield* Effect.forkScoped(Effect.delay(Effect.orDie(kill), bank.killMillis))
})

/** Requeues or removes the dead letters for which `workflows get` says that an execution waits. */
export const handleDeadLetters = Effect.fnUntraced(function*({ saga, workers }: Desk, end: End) {
  if (saga.bank === undefined || hasEnded(end) || (workers.hasFault && saga.fault!.millis < Infinity)) return
  const command = saga.bank.removesLetters ? Admin.deadLetters.remove : Admin.deadLetters.requeue
  yield* Tenant.transact(Effect.gen(function*() {
    for (const { call } of (yield* detailOf(end.execution)).waits) {
      if (call?.deadLetterId !== undefined) yield* command("Bank", [end.execution], call.deadLetterId)
    }
  }))
})

/** Whether a handler of the execution's server may still do something. */
export const isBankBusy = ({ provider, saga }: Desk, execution: string) =>
  saga.bank === undefined ? Effect.succeed(false) : Tenant.transact(Admin.servers.get("Bank", [execution])).pipe(
    Effect.map(({ lockedMessage }) => lockedMessage !== undefined),
    Effect.catchTag("NameNotFound", () => Effect.succeed(false)),
    Effect.map((isLocked) => isLocked || provider.underWay.keys().some((call) => call.execution === execution))
  )

/**
 * Forces a retry that only calls stand against, if the server has booked none of them. A `Charge` may have been made, because
 * the provider gets the same key again. Returns whether it has retried.
 */
export const forceCalls = Effect.fnUntraced(function*({ journal }: Desk, execution: string) {
  const retry = (dryRun: boolean) =>
    Admin.workflows.retry(workflowOf(execution)._tag, execution, { dryRun, force: true })
  const isForced = yield* Tenant.transact(Effect.gen(function*() {
    const { needsForce, repeated } = yield* retry(true)
    if (needsForce.length !== 1 || !needsForce[0]!.includes("A call has succeeded or may have run")) return false
    const counts = yield* Effect.forEach(repeated, ({ name }) => readCounter(counterOf(execution, name)))
    return counts.every((count) => count === 0) && (yield* Effect.as(retry(false), true))
  })).pipe(Effect.catchTag("OperationRefused", () => Effect.succeed(false)))
  if (isForced) journal.push({ kind: "retry", execution })
  return isForced
})

/**
 * Retries a failed order of a saga without compensations. The operator first tries each step as the start, in the order of the
 * program, and trusts the engine to refuse a retry that would pay twice. Returns whether it has retried.
 */
export const retryFailed = Effect.fnUntraced(function*(desk: Desk, { execution, status }: End) {
  const { journal, saga } = desk
  if (saga.bank?.compensates !== false || status !== "failed" || workflowOf(execution) !== Order) return false
  const own = journal.filter((entry) => entry.execution === execution)
  if (has(own, "listed") || own.filter(({ kind }) => kind === "retry").length >= MAX_RETRIES) return false
  const steps = saga.operator === "waits" ? [] : nodesOf(saga.root).filter((node) => !("parts" in node))
  for (const from of [...steps.map(({ name }) => name), undefined]) {
    const retry = Tenant.transact(Admin.workflows.retry(Order._tag, execution, { from }))
    if (Result.isSuccess(yield* Effect.result(retry))) return journal.push({ kind: "retry", execution }) > 0
  }
  return yield* forceCalls(desk, execution)
})
