/** Whether the keys of a server's messages fit each other: rows, their ends, the rests of answers, the counter. */
import * as Counters from "../../../encoding/counters.ts"
import * as IdempotencyRecords from "../../../server/storage/idempotencyRecords.ts"
import type { ParsedRow } from "./rows.ts"
import type { ServerSnapshot } from "./serverSnapshot.ts"

const keyAt = (row: ParsedRow, position: number): string => {
  const key = row.elements?.[position]
  return typeof key === "string" ? key : ""
}

/** What lies beside the rows of keys, by key. */
interface RelatedRows {
  readonly expiries: ReadonlySet<string>
  readonly open: ReadonlySet<string>
  /** The numbers of the pieces of answers. */
  readonly replyChunks: ReadonlyMap<string, ReadonlyArray<unknown>>
  /** The keys of messages that are somewhere. */
  readonly messages: ReadonlySet<string | undefined>
}

const expiryId = (millis: unknown, key: string): string => `${String(millis)} ${key}`

/** See `server/storage/idempotencyRecords.ts`. */
export const checkIdempotencyRecords = (snapshot: ServerSnapshot): void => {
  const { findings, messages, rowsOfKind } = snapshot
  const rows = new Map(rowsOfKind("idem").map((row) => [keyAt(row, 1), IdempotencyRecords.decode(row.value)]))
  const replyChunks = new Map<string, Array<unknown>>()
  for (const chunk of rowsOfKind("idemChunk")) {
    const indexes = replyChunks.get(keyAt(chunk, 1))
    if (indexes === undefined) replyChunks.set(keyAt(chunk, 1), [chunk.elements?.[2]])
    else indexes.push(chunk.elements?.[2])
  }
  const related: RelatedRows = {
    expiries: new Set(rowsOfKind("idemExpiry").map((expiry) => expiryId(expiry.elements?.[1], keyAt(expiry, 2)))),
    open: new Set(rowsOfKind("idemOpen").map((relatedRow) => keyAt(relatedRow, 1))),
    replyChunks,
    messages: new Set(messages.map(({ envelope }) => envelope.key))
  }
  for (const [key, row] of rows) {
    if (row === undefined || key === "") findings.add("unreadable", `the row of the key ${JSON.stringify(key)}`)
    else checkRecord(snapshot, key, row, related)
  }
  checkOrphans(snapshot, rows)
  const actualCount = Array.from(rows.values()).filter((row) => row?._tag === "Open" || row?._tag === "Done").length
  const storedCount = Counters.decode(rowsOfKind("idemCount")[0]?.value)
  if (storedCount !== actualCount) findings.add("counter", `its counter says ${storedCount} keys of messages, and there are ${actualCount}`)
}

const checkRecord = ({ findings }: ServerSnapshot, key: string, row: IdempotencyRecords.IdempotencyRecord, related: RelatedRows): void => {
  const quotedKey = JSON.stringify(key)
  if (row._tag === "Open") {
    if (row.isIndexed !== related.open.has(key)) {
      findings.add("missing", `the key ${quotedKey} is open, and does not stand among the open ones`)
    }
    if (!row.isIndexed && !related.messages.has(key)) {
      findings.add("orphan", `the key ${quotedKey} is open, and its message is not there`)
    }
    return
  }
  if (!related.expiries.has(expiryId(row.expiryMillis, key))) {
    findings.add("missing", `the key ${quotedKey} has no end: it is kept for ever`)
  }
  const chunkIndexes = related.replyChunks.get(key) ?? []
  if (chunkIndexes.length !== row.extraChunks || !chunkIndexes.every((index, position) => index === position)) {
    findings.add("chunks", `the answer of the key ${quotedKey}: not all of its pieces are there, or too many`)
  }
}

/** What belongs to rows that are not there. */
const checkOrphans = (
  { findings, rowsOfKind }: ServerSnapshot,
  rows: ReadonlyMap<string, IdempotencyRecords.IdempotencyRecord | undefined>
): void => {
  for (const relatedRow of rowsOfKind("idemExpiry")) {
    const row = rows.get(keyAt(relatedRow, 2))
    const hasOwner = row !== undefined && row._tag !== "Open" && row.expiryMillis === relatedRow.elements?.[1]
    if (!hasOwner) {
      findings.add("orphan", `an end of the key ${JSON.stringify(keyAt(relatedRow, 2))}, which has another one, or none`)
    }
  }
  for (const [kind, label] of [["idemChunk", "a piece of an answer"], ["idemOpen", "an open one"]] as const) {
    for (const relatedRow of rowsOfKind(kind)) {
      const row = rows.get(keyAt(relatedRow, 1))
      const hasOwner = row !== undefined && (row._tag === "Open") === (kind === "idemOpen")
      if (!hasOwner) findings.add("orphan", `${label} of the key ${JSON.stringify(keyAt(relatedRow, 1))}, which has none`)
    }
  }
}
