/** Lists the servers of a definition that have a state, in tuid order. */
import * as Effect from "effect/Effect"
import type { Transaction } from "../../../Transaction.ts"
import * as Tuple from "../../../Tuple.ts"
import * as Bytes from "../../encoding/bytes.ts"
import type { Page } from "../../encoding/page.ts"
import * as Ranges from "../../encoding/tuple/ranges.ts"
import { CurrentAttempt } from "../../transaction/service.ts"
import type { Definition } from "../definition/model.ts"
import { decodeIndexTuid, getIndexKeys } from "../storage/readyIndex.ts"

/** The validated options of `list`. */
export interface ListQuery {
  readonly prefix: Tuple.Tuple | undefined
  readonly cursor: Tuple.Tuple | undefined
  readonly limit: number
}

/** Returns one page of tuids. Uses snapshot reads, so it causes no conflicts. Skips keys that do not decode. */
export const list = (
  definition: Definition,
  { cursor, limit, prefix }: ListQuery
): Effect.Effect<Page<Tuple.Tuple, Tuple.Tuple>, never, Transaction> =>
  Effect.gen(function*() {
    const tx = yield* CurrentAttempt
    const indexes = getIndexKeys(tx.prefix, definition.name)
    const range = Ranges.nestedSubtree(prefix ?? [], indexes.list)
    const afterCursor = cursor === undefined ? undefined : Bytes.keyAfter(Tuple.pack([cursor], indexes.list))
    let begin = afterCursor !== undefined && Buffer.compare(afterCursor, range.begin) > 0 ? afterCursor : range.begin
    const tuids: Array<Tuple.Tuple> = []
    // One extra tuid shows whether there is a next page.
    while (tuids.length <= limit) {
      const rowLimit = limit + 1 - tuids.length
      const rows = yield* tx.getRange(begin, range.end, { limit: rowLimit, snapshot: true })
      for (const { key } of rows) {
        const tuid = decodeIndexTuid(key, indexes.list, 0)
        if (tuid !== undefined) tuids.push(tuid)
      }
      if (rows.length < rowLimit) return { items: tuids, cursor: undefined }
      begin = Bytes.keyAfter(rows.at(-1)!.key)
    }
    return { items: tuids.slice(0, limit), cursor: tuids[limit - 1] }
  })
