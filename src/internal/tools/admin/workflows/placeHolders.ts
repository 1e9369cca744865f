/** Tells an operator for whom an execution waits under `maxInProgressPerConcurrencyKey`. A _holder_ is an execution that has a place. */
import * as Effect from "effect/Effect"
import type * as Tuple from "../../../../Tuple.ts"
import { sanitizeText } from "../../../base/diagnostics/sanitize.ts"
import { allReads } from "../../../base/runtime/eager.ts"
import { Places } from "../../../jobs/storage/places.ts"
import { isIntact } from "../../../store/table/table.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import type { Address } from "../../../workflows/storage/layout.ts"
import { isParentOf, jobTypeOf } from "../../../workflows/storage/stateMachine.ts"
import { command, say, type Text } from "../display/wording.ts"

const NAMED_HOLDERS = 3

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

/** Returns a sentence that names some holders of the key for which `waiter` waits. */
export const describeHolders = Effect.fnUntraced(
  function*(tx: Attempt, waiter: Address, key: Tuple.Element): Effect.fn.Return<Text> {
    const holders = yield* readHolders(tx, waiter.workflow, key, NAMED_HOLDERS + 1)
    if (holders.length === 0) {
      return say`The key has no places. Raise its maxInProgress with ${command("workflows.setLimits")}.`
    }
    const names = yield* allReads(
      holders.slice(0, NAMED_HOLDERS).map((holder) =>
        Effect.map(
          isParentOf(tx, holder, waiter, "snapshot"),
          (isParent) => `${sanitizeText(holder.id)}${isParent ? " (its parent)" : ""}`
        )
      )
    )
    return `In progress: ${names.join(", ")}${holders.length > NAMED_HOLDERS ? ", and others" : ""}.`
  }
)
