/**
 * The part of `Admin.tenants.check` for secondary indexes (`server/features/indexes/storage.ts`). It finds servers that
 * a query would miss, and entries that were left behind. Without the application's code it cannot compare the keys with
 * the states. No finding contains an index key, because keys can be secret.
 *
 * An *index key* is computed from a server's state, and stored twice: with the server (`ServerIndexKeys`), and as an
 * *entry* that queries read (`IndexEntries`). The server's *header* row lists the indexes that *cover* it, which means
 * that they have its keys. The *catalog* lists the definition's registered indexes.
 */
import * as Effect from "effect/Effect"
import * as Tuple from "../../../../Tuple.ts"
import { allReads } from "../../../base/runtime/eager.ts"
import {
  Backfills,
  IndexEntries,
  IndexMarks,
  IndexProblems,
  IndexSpace,
  IndexWatchKey,
  readBackfill,
  readCatalog,
  ServerIndexKeys,
  SkippedServers
} from "../../../server/features/indexes/storage.ts"
import * as Table from "../../../store/table/table.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import { printElement } from "../display/tupleSyntax.ts"
import { ROWS_PER_READ } from "./rows.ts"
import { rule } from "./rule.ts"
import type { ServerSnapshot } from "./serverSnapshot.ts"

/** Checks that a server's index keys have entries, and that every registered index covers or awaits the server. */
export const checkServerIndexes = Effect.fnUntraced(function*(
  tx: Attempt,
  { findings, header, keys, rowsOf }: ServerSnapshot
): Effect.fn.Return<void> {
  const rows = rowsOf(ServerIndexKeys)
  if (rows.length > 0 && header?.indexes === undefined) {
    findings.add(
      "orphan",
      "the server has secondary index keys but is not recorded as indexed, so queries may return outdated results"
    )
  }
  yield* Effect.forEach(
    rows.filter(Table.isIntact),
    ({ key: [id, key] }) =>
      Effect.map(IndexEntries.in(tx.prefix, [keys.ref.name, id]).has(tx, [key, keys.tuid], "snapshot"), (exists) => {
        if (!exists) {
          findings.add(
            "missing",
            `a key of the server has no entry in the secondary index ${id}, so queries for that key miss the server`
          )
        }
      }),
    { concurrency: ROWS_PER_READ, discard: true }
  )
  if (header === undefined) return
  const catalog = yield* readCatalog(tx, keys.ref.name, "snapshot")
  for (const id of header.indexes ?? []) {
    if (!catalog.some((index) => index.id === id)) {
      findings.add("orphan", `the server is recorded as part of the secondary index ${id}, which does not exist`)
    }
  }
  for (const { id, isDropping } of catalog) {
    if (isDropping || header.indexes?.includes(id)) continue
    const layout = IndexSpace.at(tx.prefix, [keys.ref.name, id])
    const [isMarked, isSkipped, position] = yield* allReads([
      IndexMarks.of(layout).has(tx, [keys.tuid], "snapshot"),
      SkippedServers.of(layout).has(tx, [keys.tuid], "snapshot"),
      readBackfill(tx, layout, "snapshot")
    ])
    // A server need not be indexed yet if a mark asks a host to index it, if it was skipped because its keys could not
    // be computed, or if the backfill, which visits all servers in tuid order, has not reached it.
    const isAhead = position !== undefined && Tuple.compare(position.last ?? [], keys.tuid) < 0
    if (!isMarked && !isSkipped && !isAhead) {
      findings.add(
        "missing",
        `the server is not in the secondary index ${id} and no host will add it, so queries miss it`
      )
    }
  }
})

const findIndex = (tx: Attempt, [name, id]: readonly [string, string]) =>
  Effect.map(readCatalog(tx, name, "snapshot"), (catalog) => catalog.find((registered) => registered.id === id))

const UNREGISTERED = "a row is left from a secondary index that the definition does not have, so no query uses it"

const isRegistered = (table: Table.Table<typeof IndexSpace, any, any>) =>
  rule(table, (tx, { expect, path }) => expect(Effect.map(findIndex(tx, path), Boolean), "orphan", UNREGISTERED))

export const INDEX_RULES = [
  ...[Backfills, IndexMarks, SkippedServers, IndexProblems, IndexWatchKey].map(isRegistered),
  rule(
    IndexEntries,
    Effect.fnUntraced(function*(tx, { key: [key, tuid], path: [name, id], report }) {
      const index = yield* findIndex(tx, [name, id])
      if (index === undefined) return report("orphan", UNREGISTERED)
      if (index.isDropping || (yield* ServerIndexKeys.in(tx.prefix, [name, tuid]).has(tx, [id, key], "snapshot"))) {
        return
      }
      report(
        "orphan",
        `the secondary index ${id} lists server ${printElement(tuid)} ` +
          "under a key that it does not have, so queries may return it wrongly"
      )
    })
  )
]
