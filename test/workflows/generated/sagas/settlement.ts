/**
 * Follows "Settle by hand" of docs/operations/workflow-repairs.md. The operator learns of an execution only from the list of
 * unsettled ones, waits only as long as the tools say, and undoes only what they name. So an execution or a step that the
 * tools omit stays in effect, and a wait that is too short misses a request. Both show in the provider's ledger.
 */
import { Clock, Effect } from "effect"
import { Admin, Tenant } from "effect-dgen"
import { isBankBusy } from "./bankOperator.ts"
import { counterOf, readCounter } from "./counters.ts"
import { type Desk, detailOf, namesIn } from "./decisions.ts"
import { FINALIZER, nodesOf } from "./program.ts"
import { Child, Order, workflowOf } from "./workflows.ts"

const BILLS = "DurableMailbox/bills"

/** Returns the numbers of the values that a text lists, as in "1, 3 to 5". */
const numbersIn = (text: string): Array<number> =>
  Array.from(text.matchAll(/(\d+)(?: to (\d+))?/g)).flatMap(([, first, last = first]) =>
    Array.from({ length: Number(last) - Number(first) + 1 }, (_, offset) => Number(first) + offset)
  )

const settle = Effect.fnUntraced(function*(desk: Desk, execution: string) {
  const { journal, provider, saga } = desk
  const { isTerminated, status, steps, unsettled, workflow } = yield* Tenant.transact(detailOf(execution))
  if (unsettled?.isReady !== true || (yield* isBankBusy(desk, execution))) return
  const now = yield* Clock.currentTimeMillis
  const undo = (name: string) => {
    if (provider.countUndone(execution, name) > 0) return
    provider.undos.push({ execution, name })
    journal.push({ kind: "undoneByHand", execution, name })
  }
  // The operator decides nothing about a child that has succeeded, and only notes that the tools have named it.
  for (const { text } of unsettled.cutOff.filter(({ name }) => name === Child._tag)) {
    // The tools also name the child that a detached fork had not started, which does not exist.
    const child = yield* Tenant.transact(Admin.workflows.get(Child._tag, /[\da-f]{32}/.exec(text)![0])).pipe(
      Effect.catchIf((error) => error._tag === "NameNotFound" && text.includes("detached fork"), () => Effect.undefined)
    )
    if (child !== undefined) journal.push({ kind: "listed", execution, name: child.idempotencyKey!.split("/").at(-1)! })
  }
  for (const { text } of unsettled.cutOff.filter(({ name }) => name === BILLS)) {
    for (const number of numbersIn(text)) journal.push({ kind: "listed", execution, name: `bill${number}` })
  }
  const isServerCall = (name: string) =>
    nodesOf(saga.root).some((node) => node.kind === "serverCall" && node.name === name)
  const count = (name: string) => Tenant.transact(readCounter(counterOf(execution, name)))
  const undoCall = Effect.fnUntraced(function*(name: string) {
    if ((yield* count(name)) + provider.countApplied(execution, name) > (yield* count(`undo ${name}`))) undo(name)
  })
  const cutOff = unsettled.cutOff.filter(({ name }) => name !== Child._tag && name !== BILLS).map(({ name, text }) => ({
    name,
    key: /with the key (\w+)/.exec(text)?.[1] ?? ""
  }))
  for (const { key, name } of [...unsettled.requests, ...cutOff]) {
    journal.push({ kind: "listed", execution, name })
    if (isServerCall(name)) yield* undoCall(name)
    else if (provider.search(key, now) >= 0) undo(name)
    else journal.push({ kind: "missedByHand", execution, name })
  }
  const hasSucceeded = (name: string) =>
    steps.items.some((step) => step.name === name && step.exit?.outcome === "succeeded")
  const isLeft = (name: string) => isTerminated || unsettled.givenUp.flatMap(namesIn).includes(name)
  for (const { kind, name } of status === "succeeded" ? [] : nodesOf(saga.root)) {
    const isTaken = (kind === "take" || kind === "debit") && hasSucceeded(name) && !hasSucceeded(`undo ${name}`)
    // A booking or a call that was in progress at a termination has no result, so the operator asks the provider or the server.
    const isBooked = kind === "booking" && provider.countApplied(execution, name) > 0
    if ((isTaken || isBooked) && isLeft(name)) undo(name)
    if (kind === "serverCall" && isLeft(name)) yield* undoCall(name)
  }
  if (saga.hasFinalizer && workflowOf(execution) === Order && isLeft(FINALIZER)) undo(FINALIZER)
  yield* Tenant.transact(Admin.workflows.settle(workflow, execution))
})

/** Settles each listed execution for which the tools allow that. Returns whether the list was empty. */
export const settleByHand = Effect.fnUntraced(function*(desk: Desk) {
  const { items } = yield* Tenant.transact(Admin.workflows.unsettled())
  for (const { idempotencyKey } of items) yield* settle(desk, idempotencyKey!)
  return items.length === 0
})
