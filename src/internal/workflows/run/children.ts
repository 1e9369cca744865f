/**
 * Interrupts the children of a workflow's execution that fails or is interrupted. Otherwise a child could ship an order
 * that its parent has refunded. A _link_ is the child's entry in the history of a parent, and has a value once that
 * parent has the child's result.
 *
 * Owner: the run of the parent, whose lease each transaction checks.
 *
 * 1. A parent marks its link as released in the transaction that reads the links of the other parents. Of several
 *    parents that fail, the last therefore interrupts the child, even while the others still compensate.
 * 2. No parent interrupts a child that a compensation or a finalizer has started.
 * 3. A failure is durable before it reaches a child. Otherwise a replay could end a race differently, and need the child.
 */
import * as Arr from "effect/Array"
import * as Effect from "effect/Effect"
import { allReads } from "../../base/runtime/eager.ts"
import type { Attempt } from "../../store/transaction/attempt/attempt.ts"
import * as Layout from "../storage/layout.ts"
import { interrupt, PAGE_ROWS, readParents } from "../storage/stateMachine.ts"
import type { Run } from "./runState.ts"

const pathOf = ({ id, workflow }: Layout.Address): Layout.Path => ["child", workflow, id]

const readLink = (tx: Attempt, parent: Layout.Address, child: Layout.Address) =>
  Layout.readEntry(tx, parent, "history", pathOf(child))

const needsChild = Effect.fnUntraced(function*(tx: Attempt, parent: Layout.Address, child: Layout.Address) {
  const [state, link] = yield* allReads([Layout.readState(tx, parent), readLink(tx, parent, child)])
  // Without a link, an earlier execution with the same id was the parent.
  if (link === undefined || link.tie === "released") return false
  return link.tie === "finalizer" || (Layout.isUnfinished(state) && state.interrupt === "none")
})

/** Interrupts a child unless another parent needs it. Returns the new link, or `undefined` if the child has ended. */
const release = Effect.fnUntraced(function*(tx: Attempt, parent: Layout.Address, child: Layout.Address) {
  const [state, link] = yield* allReads([Layout.readState(tx, child), readLink(tx, parent, child)])
  if (!Layout.isUnfinished(state) || link === undefined || link.value !== undefined) return undefined
  const key = Layout.keyOf(tx, parent, "history", pathOf(child))
  const released = Layout.writeEntry(tx, key, { ...link, tie: "released" })
  let from: Uint8Array | undefined
  do {
    const { next, parents } = yield* readParents(tx, child, from)
    if ((yield* allReads(parents.map((other) => needsChild(tx, other, child)))).includes(true)) return released
    from = next
  } while (from !== undefined)
  yield* interrupt(tx, child, "safe")
  return released
})

const listAwaited = ({ history }: Run): ReadonlyArray<Layout.Address> =>
  [...history.entries].flatMap(([key, { tie, value }]) => {
    if (value !== undefined || tie !== undefined) return []
    const path = Layout.fromEventKey(key)
    return path[0] === "child" ? [{ workflow: path[1], id: path[2] }] : []
  })

/** Interrupts the children that the history names, one page per transaction. */
export const interruptChildren = Effect.fnUntraced(function*(run: Run) {
  for (const page of Arr.chunksOf(listAwaited(run), PAGE_ROWS)) {
    const write = (tx: Attempt) => allReads(page.map((child) => release(tx, run.address, child)))
    const links = yield* run.lease.commit(() => Effect.void, write)
    for (const [child, link] of Arr.zip(page, links)) if (link !== undefined) run.history.remember(pathOf(child), link)
  }
})

/** Commits the events that have led to a failure, and then interrupts the children. Without children, it costs no commit. */
export const interruptChildrenOfFailure = Effect.fnUntraced(function*(run: Run) {
  // With `hasUnread`, the link of a child may be waiting for the next commit.
  if (!run.history.hasUnread && listAwaited(run).length === 0) return
  run.stageMarks()
  yield* run.history.flush(run.lease)
  yield* interruptChildren(run)
})
