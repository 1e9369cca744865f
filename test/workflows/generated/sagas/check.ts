/** Judges the ends of a saga's executions by the provider's ledger, the store's counters and the logs. It has no model of the engine. */
import { findInCalls, listViolated, type Rules } from "./checkCalls.ts"
import { type Desk, hasEnded } from "./decisions.ts"
import { callsOf, has, historyOf, isDecision, isUnanswered } from "./journal.ts"
import { FINALIZER, nodesOf, type Saga } from "./program.ts"
import { counterOf } from "./workflows.ts"

export interface End {
  readonly execution: string
  readonly id: string
  readonly status: string
  /** The result of a success: the nodes on which it relies. */
  readonly names: ReadonlyArray<string>
  /** The time of the end. */
  readonly at: number
}

export interface Observation extends Pick<Desk, "journal" | "provider" | "workers"> {
  /** How often each `activityTx` has committed. */
  readonly counters: ReadonlyMap<string, number>
  readonly ends: ReadonlyArray<End>
  readonly logs: ReadonlyArray<string>
  readonly problems: ReadonlyArray<string>
}

const isInDetachedFork = (root: Saga["root"], name: string | undefined): boolean =>
  nodesOf(root).some((node) =>
    node.kind === "forkDetach" && nodesOf(node.parts[0]!).some((inner) => inner.name === name)
  )

const rulesOfNode = ({ root }: Saga, end: End, name: string, observation: Observation): Rules => {
  const { counters, journal, logs, provider } = observation
  const { execution, id, names, status } = end
  const history = historyOf(journal, execution, name)
  const applied = provider.countApplied(execution, name) + (counters.get(counterOf(execution, name)) ?? 0)
  const undone = provider.countUndone(execution, name) + (counters.get(counterOf(execution, `undo ${name}`)) ?? 0)
  const always = { "has taken effect twice": applied > 1, "was undone twice": undone > 1 }
  if (name === FINALIZER) return { ...always, "has not run": has(history, "finalizer") && undone === 0 }
  const isBooking = nodesOf(root).some((node) => node.kind === "booking" && node.name === name)
  const isListed = has(history, "listed")
  if (status === "succeeded") {
    const warnings =
      logs.filter((log) => log.includes(id) && /may be in effect/.test(log) && log.includes(`"${name}"`)).length
    const isHeld = provider.countApplied(execution, name) > 0 && !names.includes(name)
    const isUnused = isHeld || isUnanswered(history)
    return {
      ...always,
      "is part of a success, but has not taken effect": names.includes(name) && applied === 0,
      "was compensated after a success": has(history, "find", "undo") ||
        undone > (has(history, "undoneByHand") ? 1 : 0),
      "is part of a success, but was listed": names.includes(name) && isListed,
      "is unused after a success, but was not listed": (isBooking ? isHeld : isUnused) && !isListed,
      "has caused a warning in vain": names.includes(name) && warnings > 0,
      [`may be in effect after a success, with ${warnings} warnings`]: !isBooking && isUnused && warnings !== 1
    }
  }
  if (isBooking) {
    // The execution does not await a compensation in a detached fork, so it knows only of an answer before its end.
    const isDetached = isInDetachedFork(root, name)
    const isCompensated = callsOf(history, "undo").some((call) =>
      !isDetached || (call.end === "answered" && call.at + call.millis! < end.at)
    )
    return {
      ...always,
      "is in effect after the end": applied > undone,
      "was undone, but has not taken effect": undone > applied,
      "was listed although its compensation has run": isListed && isCompensated
    }
  }
  const lookup = callsOf(history, "find").findLast(({ end }) => end === "answered")
  const isGivenUp = history.some(isDecision)
  const isMissed = lookup?.hasFound === false && !isGivenUp
  const lines = provider.ledger.filter((line) => line.execution === execution && line.name === name)
  const isStray = lines.some(({ answer }) => answer === "stray")
  // The only exception: the request has arrived after the lookup of the engine, or after that of the operator.
  const isLate = isStray && (lookup?.hasFound === false || has(history, "missedByHand"))
  const isLeft = lines.length > 0 && applied > undone && !isLate
  return {
    ...always,
    "is in effect after the end": applied > undone && !isLate,
    "was left in effect by a command that has not returned it": isLeft && isGivenUp && !has(history, "returned"),
    "was undone, but has not taken effect": undone > applied,
    "has no answer, and was not looked up": isUnanswered(history) && lookup === undefined && !isGivenUp,
    "was not found, and no warning has its key": isMissed && !logs.some((log) => log.includes(lookup.key))
  }
}

const findInEnd = (saga: Saga, end: End, observation: Observation): Array<string> => {
  const { execution, status } = end
  if (!hasEnded(end)) return [`${execution} has not ended, but is ${status}: ${observation.problems.join("; ")}`]
  return [FINALIZER, ...nodesOf(saga.root).map(({ name }) => name)].flatMap((name) =>
    listViolated(`${name} of ${execution}`, rulesOfNode(saga, end, name, observation))
  )
}

/** No interrupt reaches a detached fork, so it can start a child, whose requests are its own. */
const isInDetachedChild = ({ root }: Saga, execution: string): boolean =>
  isInDetachedFork(root, execution.split("/")[1])

export const findViolations = (saga: Saga, observation: Observation): Array<string> => {
  const { journal, provider: { ledger, undos }, workers } = observation
  // A cancel cannot keep a booking from starting if it is uninterruptible or in a detached fork. Other rules check that
  // it is compensated or listed.
  const unstoppable = new Set(
    nodesOf(saga.root).flatMap((node) =>
      node.kind === "booking" && (node.guard || isInDetachedFork(saga.root, node.name)) ? [node.name] : []
    )
  )
  const hasSentEarly = saga.cancel?.number === 0 &&
    callsOf(journal, "send").some(({ execution, name }) =>
      execution.startsWith("a") && !isInDetachedChild(saga, execution) && !unstoppable.has(name)
    )
  const strayUndos = undos.filter(({ execution, name, receipt }) =>
    receipt !== undefined && (ledger[receipt]?.execution !== execution || ledger[receipt].name !== name)
  )
  return [
    ...observation.ends.flatMap((end) => findInEnd(saga, end, observation)),
    ...observation.problems.filter((problem) => problem.includes("left something")).map((problem) =>
      `unsettled: ${problem}`
    ),
    ...findInCalls(saga, journal, workers.crashedAt < Infinity),
    ...strayUndos.map(({ execution, name }) => `${name} of ${execution} has undone another request`),
    ...hasSentEarly ? ["a was cancelled before its first run, but has sent a request"] : []
  ]
}
