/**
 * Keeps a finished job beyond its retention while a dependent still needs its result. A small result is copied to each
 * dependent, but a large one is read from the parent, so removing the parent would lose it.
 *
 * `ResultReaders` is only a hint, because an older release neither writes nor clears it. Each entry is checked against
 * the dependent's row, and cleared if that job no longer needs the result.
 */
import * as Effect from "effect/Effect"
import type * as Tuple from "../../../Tuple.ts"
import { allReads } from "../../base/runtime/eager.ts"
import { genericJobScope, type JobScope } from "../definition/model.ts"
import { tryLoad } from "./load.ts"
import { digestOfId, MAX_COPIED_RESULT_BYTES, Outcomes, ResultReaders } from "./parents.ts"
import type { StoredJobRow } from "./row.ts"

/** The number of dependents that one transaction checks for one parent. */
const READERS_PER_CHECK = 20

export const hasLargeResult = ({ body, state }: StoredJobRow): boolean =>
  state === "finished" && body.dataBytes > MAX_COPIED_RESULT_BYTES

/** Decides about a job with a large result whose retention has ended. `"again"` asks for another transaction. */
export const checkResultReaders = Effect.fnUntraced(function*(
  { keys, tx }: JobScope,
  id: Tuple.Element
): Effect.fn.Return<"remove" | "keep" | "again"> {
  const readers = ResultReaders.of(keys)
  const [entries, hasUnresolvedDependents] = yield* allReads([
    readers.range(tx, { within: [digestOfId(id)], limit: READERS_PER_CHECK }),
    // A dependent gets its entry together with the parent's outcome, which may still be on its way.
    Outcomes.of(keys).has(tx, [])
  ])
  const rows = yield* allReads(
    entries.map(({ key }) => key === undefined ? Effect.undefined : tryLoad(genericJobScope(tx, key[1]), key[2]))
  )
  let isNeeded = hasUnresolvedDependents
  for (const [index, row] of rows.entries()) {
    if (row === "unreadable" || (row?.parents !== undefined && row.state !== "finished")) isNeeded = true
    else tx.clear(entries[index]!.rawKey)
  }
  if (isNeeded) return "keep"
  return entries.length === READERS_PER_CHECK ? "again" : "remove"
})
