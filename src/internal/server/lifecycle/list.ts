/** Lists the servers of a definition that have a state, in tuid order. */
import * as Effect from "effect/Effect"
import type { Transaction } from "../../../Transaction.ts"
import * as Tuple from "../../../Tuple.ts"
import * as Bytes from "../../encoding/bytes.ts"
import type { Page } from "../../encoding/page.ts"
import * as Ranges from "../../encoding/tuple/ranges.ts"
import { unpackOrEmpty } from "../../encoding/unpackOrEmpty.ts"
import { CurrentAttempt } from "../../transaction/service.ts"
import type { Definition } from "../definition/model.ts"
import { validateTuid } from "../storage/layout.ts"
import { decodeIndexTuid, getIndexKeys } from "../storage/readyIndex.ts"

/** The validated options of `list`. */
export interface ListQuery {
  readonly prefix: Tuple.Tuple | undefined
  readonly cursor: string | undefined
  readonly limit: number
}

/** A cursor is the last tuid of a page, packed as in its key. */
export const isListCursor = (cursor: unknown): boolean => {
  if (typeof cursor !== "string") return false
  const bytes = Buffer.from(cursor, "base64url")
  const elements = unpackOrEmpty(bytes, new Uint8Array(0))
  return bytes.toString("base64url") === cursor && elements.length === 1 && validateTuid(elements[0]) === undefined
}

/** Returns one page of tuids. Uses snapshot reads, so it causes no conflicts. Skips keys that do not decode. */
export const list = (
  definition: Definition,
  { cursor, limit, prefix }: ListQuery
): Effect.Effect<Page<Tuple.Tuple>, never, Transaction> =>
  Effect.gen(function*() {
    const tx = yield* CurrentAttempt
    const indexes = getIndexKeys(tx.prefix, definition.name)
    const range = Ranges.nestedSubtree(prefix ?? [], indexes.list)
    const afterCursor = cursor === undefined
      ? undefined
      : Bytes.keyAfter(Bytes.concat(indexes.list, Buffer.from(cursor, "base64url")))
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
    return { items: tuids.slice(0, limit), cursor: Buffer.from(Tuple.pack([tuids[limit - 1]!])).toString("base64url") }
  })
