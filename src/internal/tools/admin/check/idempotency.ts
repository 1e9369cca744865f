/**
 * The part of `Admin.tenants.check` for a server's idempotency records, which make a repeated message take effect once.
 * A record is `Open` while its message is being handled, `Done` afterwards, and `Free` if the message ended unhandled.
 * An open record needs its message or an entry in `OpenRecords`. Any other needs an entry in the expiry index,
 * or it would never be deleted.
 */
import { QueuedKeys } from "../../../server/storage/idempotency/queuedKeys.ts"
import { LongReplies, OpenRecords, Records } from "../../../server/storage/idempotency/records.ts"
import { expiryKey } from "../../../server/storage/rows/alarmIndex.ts"
import * as Table from "../../../store/table/table.ts"
import { serverKeysFor } from "../servers/list.ts"
import { hasKey, rule } from "./rule.ts"
import type { ServerSnapshot } from "./serverSnapshot.ts"

const label = (key: string) => `idempotency key ${JSON.stringify(key)}`

export const IDEMPOTENCY_RULES = [
  rule(
    Records,
    (tx, { expect, key: [key], path: [name, tuid], value: record }) =>
      record._tag === "Open" ? undefined : expect(
        hasKey(tx, expiryKey(serverKeysFor(tx, { name, tuid }).ref, record.removalMillis, key)),
        "missing",
        `${label(key)} is not scheduled for deletion, so it will never expire`
      )
  )
]

/** Checks the layout described in `server/storage/idempotency/records.ts`. */
export const checkIdempotencyRecords = ({ findings, messages, queued, rowsOf }: ServerSnapshot): void => {
  const keysOf = (rows: ReadonlyArray<Table.Row<readonly [string], unknown>>) =>
    new Set(rows.flatMap(({ key }) => key ?? []))
  const records = new Map(rowsOf(Records).filter(Table.isIntact).map(({ key: [key], value }) => [key, value]))
  const open = keysOf(rowsOf(OpenRecords))
  const longReplies = keysOf(rowsOf(LongReplies))
  const messageKeys = new Set(messages.map(({ key }) => key))
  for (const [key, record] of records) {
    if (record._tag === "Open") {
      const isInIndex = open.delete(key)
      if (record.isIndexed !== isInIndex) {
        findings.add(
          "missing",
          `${label(key)} belongs to an unfinished message, but its record and the list of such keys disagree`
        )
      }
      if (!record.isIndexed && !messageKeys.has(key)) {
        findings.add(
          "orphan",
          `${label(key)} belongs to an unfinished message that is not stored, so the message may be lost`
        )
      }
      continue
    }
    const hasChunks = longReplies.delete(key)
    const needsChunks = record.reply === "chunked"
    if (hasChunks !== needsChunks) {
      findings.add(
        "chunks",
        `the reply for ${label(key)} has missing or extra parts, so a repeated call may not get it`
      )
    }
  }
  // The loop has removed each row that belongs to a record.
  const orphans = {
    "a part of the reply": longReplies,
    "an entry for the unfinished message": open
  }
  for (const [row, keys] of Object.entries(orphans)) {
    for (const key of keys) {
      findings.add(
        "orphan",
        `${row} of ${label(key)} has no matching idempotency record, so a repeated message may take effect again`
      )
    }
  }
  const queuedKeys = new Set(queued.map(({ key }) => key))
  for (const key of keysOf(rowsOf(QueuedKeys))) {
    if (!queuedKeys.has(key)) {
      findings.add(
        "orphan",
        `${label(key)} is listed as queued, but no queued message has it, so the message may be lost`
      )
    }
  }
}
