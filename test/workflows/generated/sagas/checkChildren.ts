/**
 * Judges when and how the children of a saga have ended. A child that is still at work when its parent falls back, refunds
 * or ends can charge or ship beside that, although each of the two executions owes nothing by itself.
 */
import { listViolated, type Rules } from "./checkCalls.ts"
import { type End, has, historyOf, isCleanUp, isWork, type Journal } from "./journal.ts"
import { type Child, executionOf, FINALIZER, type Node, nodesOf, type Saga, SHARED } from "./program.ts"

/** The fiber that calls such a child goes on only when the child has ended. */
const HELD_BY_FIBER = new Set<Child["style"]>(["awaited", "guarded", "awaitedTwice"])

/** Such a child survives timeouts, races and the success of its parent. */
const SURVIVING = new Set<Child["style"]>(["discarded", "joined", "inActivity", "forkDetach", "forkBesideRelease"])

/** Returns the nodes that run in the same execution as `child`, or in further children, and begin only after it. */
const listFollowing = (node: Node, child: Child): ReadonlyArray<Node> => {
  if (node === child || !("parts" in node)) return []
  const index = node.parts.findIndex((part) => nodesOf(part).includes(child))
  const inner = listFollowing(node.parts[index]!, child)
  const isForked = index === 0 && (node.kind === "fork" || node.kind === "forkDetach")
  const isConcurrent = isForked || ["all", "pool", "race", "namedRace"].includes(node.kind)
  return isConcurrent ? inner : [...inner, ...node.parts.slice(index + 1).flatMap(nodesOf)]
}

/** Returns the node whose parts an execution runs. */
const bodyOf = ({ root }: Saga, execution: string): Node =>
  nodesOf(root).find(({ name }) => execution.endsWith(`/${name}`)) ?? root

const entriesOf = (journal: Journal, { execution }: End) => journal.filter((entry) => entry.execution === execution)

/** An execution that awaits an interrupted child is interrupted too, so the commands on its descendants count. */
const isEndedByHand = (journal: Journal, { execution }: End): boolean =>
  has(journal.filter((entry) => `${entry.execution}/`.startsWith(`${execution}/`)), "interrupt", "unsafe", "terminate")

const rulesOfChild = (saga: Saga, journal: Journal, node: Child, parent: End, child: End): Rules => {
  const own = entriesOf(journal, parent)
  const history = historyOf(journal, parent.execution, node.name)
  const [hasSucceeded, isTerminated] = [parent.status === "succeeded", has(own, "terminate")]
  const survives = SURVIVING.has(node.style)
  const following = HELD_BY_FIBER.has(node.style) ? listFollowing(bodyOf(saga, parent.execution), node) : []
  const laterWork = journal.filter(isWork).filter(({ execution, name }) =>
    `${execution}/`.startsWith(`${parent.execution}/`) && !execution.startsWith(SHARED) &&
    following.some((each) => each.name === name)
  )
  const mayGoOn = hasSucceeded && survives
  // A termination hides whether the function has succeeded, and a finalizer also runs after a success.
  const cleanUp = own.filter(isCleanUp).filter(({ name }) => !(survives && isTerminated && name === FINALIZER))
  const isSpared = mayGoOn || node.style === "guarded"
  return {
    "has outlived its parent": !mayGoOn && !isTerminated && child.at > parent.at,
    "has outlived the start of its parent's clean-up": !mayGoOn && cleanUp.some(({ at }) => at < child.at),
    "has outlived the start of the work that follows it": laterWork.some(({ at }) => at < child.at),
    "was interrupted, although it must be spared": isSpared && child.status === "interrupted" && !isTerminated &&
      !isEndedByHand(journal, child),
    "has succeeded unknown to its parent, but was not listed": hasSucceeded && !survives &&
      child.status === "succeeded" && !has(history, "received", "listed"),
    "is part of a success, but was listed": parent.names.includes(node.name) && has(history, "listed"),
    "is part of a success, but has not succeeded": parent.names.includes(node.name) && child.status !== "succeeded"
  }
}

/** Each order spares a child that another awaits, so only the last must wait for it. An order's success protects it. */
const rulesOfSharedChild = (journal: Journal, orders: ReadonlyArray<End>, child: End): Rules => ({
  "has outlived all its parents": orders.every((order) =>
    order.status !== "succeeded" && !has(entriesOf(journal, order), "terminate") && child.at > order.at
  )
})

export const findInChildren = (saga: Saga, journal: Journal, ends: ReadonlyArray<End>): ReadonlyArray<string> => {
  const orders = ends.filter(({ execution }) => !execution.includes("/"))
  const hasShared = ends.some(({ execution }) => execution.startsWith(SHARED))
  return ends.flatMap((end) => {
    const { execution, status } = end
    const node = bodyOf(saga, execution)
    if (node.kind !== "child") {
      // An order can join a shared child that another has interrupted, and a forced retry keeps an interrupted child.
      const hasReason = isEndedByHand(journal, end) || hasShared || has(entriesOf(journal, end), "force")
      return listViolated(execution, { "was interrupted for no reason": status === "interrupted" && !hasReason })
    }
    if (node.style === "shared") return listViolated(execution, rulesOfSharedChild(journal, orders, end))
    const parent = ends.find((each) => executionOf(each.execution, node) === execution)!
    return listViolated(execution, rulesOfChild(saga, journal, node, parent, end))
  })
}
