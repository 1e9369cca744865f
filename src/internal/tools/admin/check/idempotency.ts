/** Checks that a server's idempotency records, expiry entries, reply chunks and counter are consistent. */
import * as Counters from "../../../encoding/counters.ts"
import * as IdempotencyRecords from "../../../server/storage/idempotencyRecords.ts"
import * as Chunks from "../../../transaction/chunks.ts"
import type { ParsedRow } from "./rows.ts"
import type { ServerSnapshot } from "./serverSnapshot.ts"

const keyAt = (row: ParsedRow, position: number): string => {
  const key = row.elements?.[position]
  return typeof key === "string" ? key : ""
}

/** The rows, other than idempotency records, that refer to a server's idempotency keys. */
interface RelatedRows {
  readonly expiries: ReadonlySet<string>
  /** The idempotency keys whose message awaits a deferred reply or holds the lock. */
  readonly open: ReadonlySet<string>
  /** The reply chunks, by idempotency key. */
  readonly replyChunks: ReadonlyMap<string, ReadonlyArray<ParsedRow>>
  /** The idempotency keys of all stored messages. */
  readonly messages: ReadonlySet<string | undefined>
}

const expiryId = (millis: unknown, key: string): string => `${String(millis)} ${key}`

/** Checks the layout described in `server/storage/idempotencyRecords.ts`. */
export const checkIdempotencyRecords = (snapshot: ServerSnapshot): void => {
  const { findings, messages, rowsOfKind } = snapshot
  const rows = new Map(rowsOfKind("idem").map((row) => [keyAt(row, 1), IdempotencyRecords.decode(row.value)]))
  const related: RelatedRows = {
    expiries: new Set(rowsOfKind("idemExpiry").map((expiry) => expiryId(expiry.elements?.[1], keyAt(expiry, 2)))),
    open: new Set(rowsOfKind("idemOpen").map((relatedRow) => keyAt(relatedRow, 1))),
    replyChunks: Map.groupBy(rowsOfKind("idemChunk"), (chunk) => keyAt(chunk, 1)),
    messages: new Set(messages.map(({ envelope }) => envelope.key))
  }
  for (const [key, row] of rows) {
    if (row === undefined || key === "") {
      findings.add("unreadable", `the idempotency record ${JSON.stringify(key)} cannot be decoded`)
    } else checkRecord(snapshot, key, row, related)
  }
  checkOrphans(snapshot, rows)
  for (const key of rowsOfKind("idemQueued").map((row) => keyAt(row, 1))) {
    if (related.messages.has(key)) continue
    findings.add("orphan", `idempotency key ${JSON.stringify(key)} is listed as queued, but its message is missing`)
  }
  const actualCount = Array.from(rows.values()).filter((row) => row?._tag === "Open" || row?._tag === "Done").length
  const storedCount = Counters.decode(rowsOfKind("idemCount")[0]?.value)
  if (storedCount !== actualCount) {
    findings.add("counter", `the counter shows ${storedCount} idempotency keys, but found ${actualCount}`)
  }
}

const checkRecord = (
  { findings }: ServerSnapshot,
  key: string,
  row: IdempotencyRecords.IdempotencyRecord,
  related: RelatedRows
): void => {
  const quotedKey = JSON.stringify(key)
  if (row._tag === "Open") {
    if (row.isIndexed !== related.open.has(key)) {
      findings.add("missing", `idempotency key ${quotedKey} is open, but the index of open keys does not match`)
    }
    if (!row.isIndexed && !related.messages.has(key)) {
      findings.add("orphan", `idempotency key ${quotedKey} is open, but its message is missing`)
    }
    return
  }
  if (!related.expiries.has(expiryId(row.expiryMillis, key))) {
    findings.add("missing", `idempotency key ${quotedKey} has no expiry entry and will never expire`)
  }
  const chunks = related.replyChunks.get(key)
  const isIntact = chunks !== undefined && Chunks.join(chunks).problem === undefined
  if (row.reply === "chunked" ? !isIntact : chunks !== undefined) {
    findings.add("chunks", `the reply for idempotency key ${quotedKey} has missing or extra chunks`)
  }
}

/** Reports expiry entries, reply chunks and open-key entries that have no matching idempotency record. */
const checkOrphans = (
  { findings, rowsOfKind }: ServerSnapshot,
  rows: ReadonlyMap<string, IdempotencyRecords.IdempotencyRecord | undefined>
): void => {
  for (const relatedRow of rowsOfKind("idemExpiry")) {
    const row = rows.get(keyAt(relatedRow, 2))
    const hasOwner = row !== undefined && row._tag !== "Open" && row.expiryMillis === relatedRow.elements?.[1]
    if (!hasOwner) {
      findings.add(
        "orphan",
        `an expiry entry of idempotency key ${JSON.stringify(keyAt(relatedRow, 2))} has no matching record`
      )
    }
  }
  for (const [kind, label] of [["idemChunk", "a reply chunk"], ["idemOpen", "an open-key entry"]] as const) {
    for (const relatedRow of rowsOfKind(kind)) {
      const row = rows.get(keyAt(relatedRow, 1))
      const hasOwner = row !== undefined && (row._tag === "Open") === (kind === "idemOpen")
      if (!hasOwner) {
        findings.add(
          "orphan",
          `${label} of idempotency key ${JSON.stringify(keyAt(relatedRow, 1))} has no matching record`
        )
      }
    }
  }
}
