/** Lists the servers of a definition that have a state, in tuid order. */
import * as Effect from "effect/Effect"
import type { Transaction } from "../../../Transaction.ts"
import type * as Tuple from "../../../Tuple.ts"
import type { Page } from "../../base/encoding/page.ts"
import * as Ranges from "../../base/encoding/tuple/ranges.ts"
import { ServerList } from "../../queue/readyIndex.ts"
import { withAttempt } from "../../store/transaction/attempt/service.ts"
import type { Definition } from "../definition/model/model.ts"

/** The validated options of `list`. */
export interface ListQuery {
  readonly prefix: Tuple.Tuple
  readonly cursor: string | undefined
  readonly limit: number
  readonly states: boolean
}

/** Returns one page of tuids. Uses snapshot reads, so it causes no conflicts. Skips keys that do not decode. */
export const list = (
  definition: Definition,
  { cursor, limit, prefix }: ListQuery
): Effect.Effect<Page<{ readonly tuid: Tuple.Tuple }>, never, Transaction> =>
  withAttempt((tx) => {
    const servers = ServerList.in(tx.prefix, [definition.name])
    const page = servers.page(tx, { ...Ranges.nestedSubtree(prefix, servers.prefix), cursor, limit })
    return Effect.map(page, ({ cursor, items }) => ({
      items: items.flatMap(({ key }) => key ? { tuid: key[0] } : []),
      cursor
    }))
  })
