/** Judges a saga with a mistake by the ledger of that mistake's provider, and by the store. */
import { Effect } from "effect"
import { Admin, Tenant, Transaction } from "effect-dgen"
import { listViolated } from "./checkCalls.ts"
import type { End, Journal } from "./journal.ts"
import { ledgerOf, type Mistake, mistakeOf } from "./mistakes.ts"
import type { Saga } from "./program.ts"

const NEEDED: Record<Mistake, ReadonlyArray<string>> = {
  promise: ["mail"],
  finalizer: [],
  childKey: ["ink", "pen"],
  sharedKey: ["ink"],
  providerKey: ["invoice 1", "invoice 2", "invoice 3"],
  handler: []
}

/** No work happens outside an activity or twice, and an order that has succeeded has done all its work. */
const findInLedger = (saga: Saga, journal: Journal, ends: ReadonlyArray<End>): ReadonlyArray<string> => {
  const { kind } = mistakeOf(saga)!
  const done = [...ledgerOf(journal).values()]
  return ends.filter(({ execution }) => !execution.includes("/")).flatMap(({ execution, status }) => {
    const count = (work: string) => done.filter((line) => line === `${execution} ${work}`).length
    return listViolated(`the mistake of ${execution}`, {
      "has worked outside an activity": count("outside") > 0,
      "has done its work twice": NEEDED[kind].some((work) => count(work) > 1),
      "has succeeded without its work": status === "succeeded" && NEEDED[kind].some((work) => count(work) === 0)
    })
  })
}

/** Also checks what only the store shows: that no finalizer has written to it, and that no refunded order can be retried. */
export const probeMistakes = Effect.fnUntraced(function*(saga: Saga, journal: Journal, ends: ReadonlyArray<End>) {
  if (mistakeOf(saga) === undefined) return []
  const refunded = ends.filter(({ execution }) => [...ledgerOf(journal).values()].includes(`${execution} refund`))
  const retry = ({ id }: End) => Admin.workflows.retry("Order", id, { from: "deliver", force: true })
  const outcomes = yield* Effect.forEach(refunded, (end) => Effect.result(Tenant.transact(retry(end))))
  return findInLedger(saga, journal, ends).concat(listViolated("a mistake", {
    "has written to the store": (yield* Tenant.transact(Transaction.get(["outside"]))) !== undefined,
    "is retried after its refund": outcomes.some(({ _tag }) => _tag === "Success")
  }))
})
