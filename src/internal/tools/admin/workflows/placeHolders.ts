/** Tells an operator for whom an execution waits under `maxInProgressPerConcurrencyKey`. A _holder_ is an execution that has a place. */
import * as Effect from "effect/Effect"
import type * as Tuple from "../../../../Tuple.ts"
import { allReads } from "../../../base/runtime/eager.ts"
import { PlaceCounts, Places } from "../../../jobs/storage/places.ts"
import { isIntact } from "../../../store/table/table.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import type { Address } from "../../../workflows/storage/layout.ts"
import { isParentOf, jobTypeOf } from "../../../workflows/storage/stateMachine.ts"
import { displayKey, type KeyRow } from "../concurrencyKeys/keyList.ts"
import { command, say, type Text } from "../display/wording.ts"
import { type ExecutionRow, formatName, readExecutionRows } from "./list.ts"

/** The most holders that a sentence names, and that a `PlaceRow` has. */
const [NAMED_HOLDERS, MAX_HOLDERS] = [3, 10]

/**
 * The concurrency key for whose place an execution waits.
 *
 * @stability unstable
 */
export interface PlaceRow {
  readonly concurrencyKey: NonNullable<KeyRow["concurrencyKey"]>
  /** The number of executions that have a place of the key. */
  readonly inProgress: number
  /** Up to 10 of them. A holder that `isParent` of the waiter keeps its place while it awaits that child. */
  readonly holders: ReadonlyArray<ExecutionRow & { readonly isParent: boolean }>
}

/** Returns up to `limit` holders of a key, in the order of their ids. */
export const readHolders = (
  tx: Attempt,
  workflow: string,
  key: Tuple.Element,
  limit: number
): Effect.Effect<ReadonlyArray<Address>> =>
  Effect.map(
    Places.in(tx.prefix, [jobTypeOf(workflow)]).range(tx, { within: [key], limit, snapshot: true }),
    (rows) => rows.filter(isIntact).map(({ key: [, id] }) => ({ workflow, id: String(id) }))
  )

export const readPlace = Effect.fnUntraced(function*(
  tx: Attempt,
  waiter: Address,
  key: Tuple.Element,
  showsKey: boolean
): Effect.fn.Return<PlaceRow> {
  const [addresses, inProgress = 0] = yield* allReads([
    readHolders(tx, waiter.workflow, key, MAX_HOLDERS),
    PlaceCounts.in(tx.prefix, [jobTypeOf(waiter.workflow)]).get(tx, [key], "snapshot")
  ])
  const rows = yield* readExecutionRows(tx, addresses)
  const holders = yield* allReads(
    rows.map((row) => Effect.map(isParentOf(tx, row, waiter, "snapshot"), (isParent) => ({ ...row, isParent })))
  )
  return { concurrencyKey: displayKey(key, showsKey), inProgress, holders }
})

/** Returns a sentence that names some holders. */
export const describeHolders = ({ holders, inProgress }: PlaceRow): Text => {
  if (inProgress === 0) {
    return say`The key has no places. Raise its maxInProgress with ${command("workflows.setLimits")}.`
  }
  // Release 0.2 leaves the places of the executions that it removes.
  if (holders.length === 0) return "Its places belong to executions that no longer exist."
  const names = holders.slice(0, NAMED_HOLDERS).map((row) => formatName(row) + (row.isParent ? " (its parent)" : ""))
  return `In progress: ${names.join(", ")}${inProgress > names.length ? ", and others" : ""}.`
}
