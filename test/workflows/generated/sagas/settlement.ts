/**
 * Follows "Settle by hand" of docs/operations/workflow-repairs.md. The operator undoes only the requests that a command has
 * returned, so one that the command omits stays in effect, and shows in the provider's ledger.
 */
import { Clock, Effect } from "effect"
import { Tenant } from "effect-dgen"
import { DEFAULT_SETTLE_MILLIS } from "./checkCalls.ts"
import { type Desk, detailOf, hasEnded, namesIn, type Settlement } from "./decisions.ts"
import { FINALIZER, nodesOf } from "./program.ts"
import { Order, workflowOf } from "./workflows.ts"

const settle = Effect.fnUntraced(function*(desk: Desk, settlement: Settlement) {
  const { journal, provider, saga } = desk
  const { execution, unsettled } = settlement
  const { isTerminated, steps, ...detail } = yield* Tenant.transact(detailOf(execution))
  if (!hasEnded(detail)) return
  const now = yield* Clock.currentTimeMillis
  settlement.endedAt ??= now
  if (now < settlement.endedAt + DEFAULT_SETTLE_MILLIS) return
  desk.settlements.delete(settlement)
  const undo = (name: string) => {
    if (provider.countUndone(execution, name) === 0) provider.undos.push({ execution, name })
  }
  const isOwed = detail.status !== "succeeded"
  for (const { key, name } of isOwed ? unsettled.requests : []) {
    if (provider.search(key, now) >= 0) undo(name)
    else journal.push({ kind: "missedByHand", execution, name })
  }
  const hasSucceeded = (name: string) =>
    steps.items.some((step) => step.name === name && step.exit?.outcome === "succeeded")
  const isLeft = (name: string) => isTerminated || unsettled.givenUp.flatMap(namesIn).includes(name)
  for (const { kind, name } of isOwed ? nodesOf(saga.root) : []) {
    const isTaken = (kind === "take" || kind === "debit") && hasSucceeded(name) && !hasSucceeded(`undo ${name}`)
    if (isTaken && isLeft(name)) undo(name)
  }
  if (saga.hasFinalizer && workflowOf(execution) === Order && isLeft(FINALIZER)) undo(FINALIZER)
})

/** Does the work whose execution has ended, and whose wait for late requests is over. */
export const settleByHand = (desk: Desk) => Effect.forEach([...desk.settlements], (each) => settle(desk, each))
