/**
 * The list of a definition's servers: those that have a state, by tuid.
 */
import * as Effect from "effect/Effect"
import { Transaction } from "../../../Transaction.ts"
import * as Tuple from "../../../Tuple.ts"
import * as Bytes from "../../encoding/bytes.ts"
import * as Ranges from "../../encoding/tuple/ranges.ts"
import type { Definition } from "../definition/model.ts"
import { indexesOf, tuidOfKey } from "../storage/readyIndex.ts"

/** Which servers to list. */
export interface Page {
  readonly prefix: Tuple.Tuple | undefined
  readonly after: Tuple.Tuple | undefined
  readonly limit: number
}

/** The tuids of a page, by snapshot: looking conflicts with nobody. */
export const list = (
  definition: Definition,
  { after, limit, prefix }: Page
): Effect.Effect<ReadonlyArray<Tuple.Tuple>, never, Transaction> =>
  Effect.gen(function*() {
    const tx = yield* Transaction
    const indexes = indexesOf(tx.prefix, definition.name)
    const all = Ranges.nestedSubtree(prefix ?? [], indexes.list)
    const from = after === undefined ? undefined : Bytes.next(Tuple.pack([after], indexes.list))
    const begin = from !== undefined && Buffer.compare(from, all.begin) > 0 ? from : all.begin
    return yield* Effect.map(
      tx.getRange(begin, all.end, { limit, snapshot: true }),
      (rows) =>
        rows.flatMap(({ key }) => {
          const tuid = tuidOfKey(key, indexes.list, 0)
          return tuid === undefined ? [] : [tuid]
        })
    )
  })
