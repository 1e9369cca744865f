/** Judges an ended execution's calls of its server, and the bills in its mailbox, by what the server and the provider have booked. */
import type { Observation } from "./check.ts"
import { listViolated, type Rules } from "./checkCalls.ts"
import { counterOf } from "./counters.ts"
import { callsOf, type End, has, historyOf, type Journal, since } from "./journal.ts"
import type { Saga, ServerCall } from "./program.ts"

export const rulesOfServerCall = (
  { bank }: Saga,
  { names, status }: End,
  { guard, message, name }: ServerCall,
  history: Readonly<Journal>,
  { applied, undone }: { readonly applied: number; readonly undone: number }
): Rules => {
  const isListed = has(history, "listed")
  const always = {
    "has changed its key": new Set(callsOf(history, "send").map(({ key }) => key)).size > 1,
    "was undone, but has not taken effect": undone > applied,
    "has taken effect, but its error says that it has not run": applied > 0 &&
      history.findLast(({ kind }) => ["value", "refusal", "noAnswer", "retry", "send"].includes(kind))?.kind ===
        "refusal",
    "was listed although its handler has not run": isListed && message === "Pay" && applied === 0 &&
      !has(history, "terminate")
  }
  if (status !== "succeeded") return { ...always, "is in effect after the end": bank!.compensates && applied > undone }
  // Without a compensation, a function that catches `mayHaveRun` has taken on the duty to check. Uninterruptible code
  // misses no reply, so the same holds if it receives a success and then loses a race.
  const latest = since(history, "retry")
  const isKnown = !bank!.compensates && (has(latest, "noAnswer") || (guard && has(latest, "value")))
  return {
    ...always,
    "is part of a success, but is not in effect": names.includes(name) && applied === undone,
    "is part of a success, but was listed": names.includes(name) && isListed,
    "is unused after a success, but was not listed": applied > 0 && !names.includes(name) && !isListed && !isKnown
  }
}

export const findInBills = ({ execution, names, status }: End, { counters, journal }: Observation): Array<string> =>
  journal.filter((entry) => entry.execution === execution && entry.kind === "stored").flatMap(({ name }) => {
    const history = historyOf(journal, execution, name!)
    const paid = counters.get(counterOf(execution, name!))!
    const uses = names.filter((each) => each === name).length
    const isListed = has(history, "listed")
    return listViolated(`${name} of ${execution}`, {
      "was paid twice": paid > 1,
      "was taken twice": uses > 1,
      "is part of a success, but was not paid": uses > 0 && paid === 0,
      "is part of a success, but was listed": uses > 0 && isListed,
      "was neither handled nor listed": !isListed && !has(history, "terminate") &&
        (status === "succeeded" ? uses === 0 : !has(history, "taken"))
    })
  })
