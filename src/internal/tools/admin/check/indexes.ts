/**
 * Checks the invariants of secondary indexes (`server/indexes/storage.ts`). Without the application's code it cannot
 * compare the keys with the states. No finding contains an index key, because keys can be secret.
 */
import * as Effect from "effect/Effect"
import type { KeyValue } from "../../../../Backend.ts"
import * as Tuple from "../../../../Tuple.ts"
import * as Bytes from "../../../encoding/bytes.ts"
import { allReads } from "../../../runtime/eager.ts"
import * as Storage from "../../../server/indexes/storage.ts"
import { ServerKeys } from "../../../server/storage/layout.ts"
import { getIndexKeys } from "../../../server/storage/readyIndex.ts"
import type { Attempt } from "../../../transaction/attempt.ts"
import { formatElement } from "../tupleSyntax.ts"
import type { Findings } from "./finding.ts"
import type { ServerSnapshot } from "./serverSnapshot.ts"

const has = (tx: Attempt, key: Uint8Array) => Effect.map(tx.get(key, true), (value) => value !== undefined)

/** Checks that a server's index keys have entries, and that every registered index covers or awaits the server. */
export const checkServerIndexes = Effect.fnUntraced(function*(
  tx: Attempt,
  { findings, header, keys, rowsOfKind }: ServerSnapshot
): Effect.fn.Return<void> {
  const rows = rowsOfKind("indexKey")
  if (rows.length > 0 && header?.indexes === undefined) {
    findings.add("orphan", "the server has index keys that its header does not record")
  }
  yield* Effect.forEach(rows, ({ elements, key }) => {
    const [, id, indexKey] = elements ?? []
    if (typeof id !== "string" || !Array.isArray(indexKey)) {
      return Effect.sync(() => findings.add("unknown", "an index key of the server is malformed"))
    }
    const entries = new Storage.ServerEntries(tx, keys, id)
    return Effect.map(has(tx, entries.entryKey(Bytes.toLatin1(key).slice(entries.storedKeys.length))), (exists) => {
      if (!exists) findings.add("missing", `a key of the server has no entry in the index ${id}`)
    })
  }, { concurrency: 16, discard: true })
  if (header === undefined) return
  const catalog = yield* Storage.readCatalog(tx, keys.ref.name, true)
  for (const id of header.indexes ?? []) {
    if (!catalog.some((index) => index.id === id)) findings.add("orphan", `the header names the unknown index ${id}`)
  }
  for (const { id, isDropping } of catalog) {
    if (isDropping || header.indexes?.includes(id)) continue
    const { layout, markKey, problemKey } = new Storage.ServerEntries(tx, keys, id)
    const reads = allReads([has(tx, markKey), has(tx, problemKey), tx.get(layout.backfill, true)])
    const [isMarked, hasProblem, position] = yield* reads
    const isAhead = position !== undefined && Tuple.compare(Storage.decodeBackfill(position) ?? [], keys.tuid) < 0
    if (!isMarked && !hasProblem && !isAhead) {
      findings.add("missing", `the index ${id} does not cover the server, and no host will index it`)
    }
  }
})

/** Checks one row of a definition's catalog or secondary indexes. `elements` follow the definition's name. */
export const checkIndexRow = Effect.fnUntraced(function*(
  tx: Attempt,
  name: string,
  [kind, id, part, ...rest]: Tuple.Tuple,
  { key, value }: KeyValue,
  findings: Findings
): Effect.fn.Return<void> {
  if (kind === "catalog") {
    const isCatalog = Tuple.equalsBytes(key, getIndexKeys(tx.prefix, name).catalog) && Storage.decodeCatalog(value)
    return isCatalog ? undefined : findings.add("unreadable", "the catalog of secondary indexes cannot be decoded")
  }
  const index = (yield* Storage.readCatalog(tx, name, true)).find((registered) => registered.id === id)
  if (index === undefined) return findings.add("orphan", "a row belongs to a secondary index that is not registered")
  if (part === "watch" || part === "pending" && rest[0] === "backfill") return
  const [first, tuid] = rest
  const isEntry = part === "entry" && Array.isArray(first)
  if (!Array.isArray(tuid) || !isEntry && !(part === "pending" && (first === "mark" || first === "problem"))) {
    return findings.add("unknown", `unknown key in the index ${index.id}`)
  }
  const keys = new ServerKeys(tx.prefix, tuid, { name, hosted: true })
  const entries = new Storage.ServerEntries(tx, keys, index.id)
  const subject = `the index ${index.id} has`
  if (!isEntry) {
    if (first === "problem" && Storage.decodeProblem(value) === undefined) {
      findings.add("unreadable", `${subject} a problem for ${formatElement(tuid)} that cannot be decoded`)
    }
    return
  }
  const packed = Bytes.toLatin1(Tuple.pack([first]))
  if (!index.isDropping && !(yield* has(tx, entries.storedKey(packed)))) {
    findings.add("orphan", `${subject} an entry for ${formatElement(tuid)}, which does not have that key`)
  }
})
