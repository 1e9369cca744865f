/**
 * The part of `Admin.tenants.check` for a server's idempotency records, which make a repeated message take effect once.
 * A record is `Open` while its message is being handled, `Done` afterwards, and `Free` if the message ended unhandled.
 * An open record needs its message or an entry in `OpenRecords`. Any other needs an expiry entry and its server's expiry
 * alarm, or it would never be deleted.
 */
import { RecordCount } from "../../../server/storage/agenda/row.ts"
import { QueuedKeys } from "../../../server/storage/idempotency/queuedKeys.ts"
import { LongReplies, OpenRecords, RecordExpiries, Records } from "../../../server/storage/idempotency/records.ts"
import * as Table from "../../../store/table/table.ts"
import type { ServerSnapshot } from "./serverSnapshot.ts"

/** Checks the layout described in `server/storage/idempotency/records.ts`. */
export const checkIdempotencyRecords = ({ agenda, findings, messages, queued, rowsOf }: ServerSnapshot): void => {
  const keysOf = (rows: ReadonlyArray<Table.Row<readonly [string], unknown>>) =>
    new Set(rows.flatMap(({ key }) => key ?? []))
  const records = new Map(rowsOf(Records).filter(Table.isIntact).map(({ key: [key], value }) => [key, value]))
  const expiries = rowsOf(RecordExpiries).filter(Table.isIntact).map(({ key }) => key)
  const expiryIds = new Set(expiries.map(String))
  const open = keysOf(rowsOf(OpenRecords))
  const longReplies = keysOf(rowsOf(LongReplies))
  const messageKeys = new Set(messages.map(({ key }) => key))
  const label = (key: string) => `idempotency key ${JSON.stringify(key)}`
  for (const [key, record] of records) {
    if (record._tag === "Open") {
      const isInIndex = open.delete(key)
      if (record.isIndexed !== isInIndex) {
        findings.add("missing", `${label(key)} is open, but the index of open keys does not match`)
      }
      if (!record.isIndexed && !messageKeys.has(key)) {
        findings.add("orphan", `${label(key)} is open, but its message is missing`)
      }
      continue
    }
    const hasExpiry = expiryIds.delete(String([record.expiryMillis, key]))
    if (!hasExpiry) {
      findings.add("missing", `${label(key)} has no expiry entry and will never expire`)
    }
    const hasChunks = longReplies.delete(key)
    const needsChunks = record.reply === "chunked"
    if (hasChunks !== needsChunks) {
      findings.add("chunks", `the reply for ${label(key)} has missing or extra chunks`)
    }
  }
  if (expiries.length > 0 && agenda.expiryMillis === undefined) {
    findings.add("missing", "the server has idempotency records but no expiry alarm, so they will not be deleted")
  }
  // The loop has removed each row that belongs to a record.
  const orphans = {
    "an expiry entry": expiries.filter((entry) => expiryIds.has(String(entry))).map(([, key]) => key),
    "a reply chunk": longReplies,
    "an open-key entry": open
  }
  for (const [row, keys] of Object.entries(orphans)) {
    for (const key of keys) findings.add("orphan", `${row} of ${label(key)} has no matching record`)
  }
  const queuedKeys = new Set(queued.map(({ key }) => key))
  for (const key of keysOf(rowsOf(QueuedKeys))) {
    if (!queuedKeys.has(key)) findings.add("orphan", `${label(key)} is listed as queued, but no queued message has it`)
  }
  const actualCount = [...records.values()].filter(({ _tag }) => _tag !== "Free").length
  // The count is in the server's agenda row, unless `isSplit` says that it has moved to a row of its own.
  const storedCount = agenda.isSplit ? rowsOf(RecordCount)[0]?.value ?? 0 : agenda.recordCount
  findings.compareCount("idempotency keys", storedCount, actualCount)
}
