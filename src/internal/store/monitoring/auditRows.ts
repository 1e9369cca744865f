/**
 * The stored audit trail of a tenant: who requested which change through the CLI or the dashboard, and how it ended
 * (`docs/decisions/0028-administration.md`). A purge of a server erases its tuid from the records.
 *
 * 1. Records have consecutive numbers, in the order of their commits. Only the oldest are ever deleted.
 * 2. A record that names a server has an entry in `AuditedServers`, so a purge reads no other record.
 * 3. An append has a read conflict on a _conflict key_, which has no value and which an erasure clears. Otherwise a
 *    tool could read a server, a purge could erase it from all records, and the tool's commit would then store its tuid
 *    again. A purge clears only the conflict keys of its servers, so frequent purges starve no other append.
 */
import * as Effect from "effect/Effect"
import * as Schema from "effect/Schema"
import * as Struct from "effect/Struct"
import * as Tuple from "../../../Tuple.ts"
import * as Bytes from "../../base/encoding/bytes.ts"
import { singleKeyRange } from "../../base/encoding/singleKey.ts"
import * as Ranges from "../../base/encoding/tuple/ranges.ts"
import { allReads } from "../../base/runtime/eager.ts"
import * as Key from "../table/key.ts"
import * as Table from "../table/table.ts"
import * as Value from "../table/value.ts"
import type { Attempt } from "../transaction/attempt/attempt.ts"

export const AuditRecord = Schema.Struct({
  tool: Schema.Literals(["cli", "dashboard"]),
  user: Schema.optionalKey(Schema.String),
  host: Schema.optionalKey(Schema.String),
  operation: Schema.String,
  input: Schema.Record(Schema.String, Schema.String),
  /** The packed definition name and tuid of the server that `input` names. */
  server: Schema.optionalKey(Schema.Uint8Array),
  isErased: Schema.optionalKey(Schema.Boolean),
  startedMillis: Value.Time,
  endedMillis: Schema.optionalKey(Value.Time),
  outcome: Schema.Literals(["started", "succeeded", "failed", "interrupted", "denied"]),
  result: Schema.optionalKey(Schema.Union([Schema.Finite, Schema.Boolean])),
  error: Schema.optionalKey(Schema.String)
})

export type AuditRecord = typeof AuditRecord.Type

export const AuditRecords = Table.make(Table.Library, ["audit", "record"], {
  key: [Key.integer("number")],
  value: Value.schema(AuditRecord),
  about: "The audit trail."
})

export const AuditedServers = Table.make(Table.Library, ["audit", "server"], {
  key: [Key.string("name"), Key.tuid, Key.integer("number")],
  value: Value.empty,
  about: "The audit records that name a server."
})

export const AuditRetention = Table.make(Table.Library, ["audit", "retention"], {
  key: [],
  value: Value.schema(Schema.Finite),
  about: "Their retention in milliseconds."
})

/** Limits how many denied requests are recorded per day. The bucket is a hash of the user's name. */
export const AuditDenials = Table.make(Table.Library, ["audit", "denials"], {
  key: [Key.integer("bucket")],
  value: Value.fields({ sinceMillis: Value.Time, count: Schema.Int }),
  about: "A day's count of denied requests."
})

const DEFAULT_RETENTION_MILLIS = 400 * 24 * 3_600_000

/** A record that is dated further ahead comes from a wrong clock. */
const MAX_AHEAD_MILLIS = 24 * 3_600_000

/** Number of records that one transaction erases or deletes. */
export const RECORDS_PER_TRANSACTION = 100

/** The last few rows show the next number, even if the very last has a damaged key. */
export const LAST_ROWS = { limit: 4, reverse: true }

export const numberAfter = (lastRows: ReadonlyArray<Table.Row<readonly [number], unknown>>): number =>
  1 + Math.max(0, ...lastRows.flatMap(({ key }) => key ?? []))

export const indexKey = (tx: Attempt, server: Uint8Array, number: number): Uint8Array =>
  Tuple.pack([number], Bytes.concat(AuditedServers.in(tx.prefix, []).prefix, server))

const nextNumber = Effect.fnUntraced(function*(tx: Attempt) {
  const records = AuditRecords.in(tx.prefix, [])
  let number = numberAfter(yield* records.range(tx, { ...LAST_ROWS, snapshot: true }))
  // This read conflicts with another append, but not with a commit that stores the outcome of an earlier record.
  while (yield* records.has(tx, [number])) number++
  return number
})

/**
 * Returns the conflict key of a packed server, or of the records that name none. It never has a value. A conflict on
 * the server's own rows would make an append retry after each of its messages. The word `fence` in this key has
 * nothing to do with a format fence or a fencing token.
 */
const conflictKey = (tx: Attempt, server: Uint8Array = new Uint8Array(0)): Uint8Array =>
  Bytes.concat(Tuple.pack(["audit", "fence"], Table.Library.prefix(tx.prefix, [])), server)

/** Makes the appends in progress retry: those whose conflict key is in a range, and by default all. */
export const restartAppends = (tx: Attempt, { begin, end }: Tuple.KeyRange = Ranges.subtree(conflictKey(tx))): void =>
  tx.clearRange(begin, end)

/** Adds a record, and returns its number. */
export const appendRecord = Effect.fnUntraced(function*(tx: Attempt, record: AuditRecord) {
  const number = yield* nextNumber(tx)
  AuditRecords.in(tx.prefix, []).set(tx, [number], record)
  if (record.server !== undefined) tx.set(indexKey(tx, record.server, number), Value.empty.encode(null))
  tx.addReadConflict(singleKeyRange(conflictKey(tx, record.server)))
  return number
})

/** Changes a record, unless it is missing or damaged. `change` may remove its server, but not add one. */
export const updateRecord = Effect.fnUntraced(
  function*(tx: Attempt, number: number, change: (record: AuditRecord) => AuditRecord) {
    const records = AuditRecords.in(tx.prefix, [])
    const record = yield* records.get(tx, [number])
    if (record === undefined) return
    const changed = change(record)
    records.set(tx, [number], changed)
    if (record.server !== undefined && changed.server === undefined) tx.clear(indexKey(tx, record.server, number))
  }
)

/** Removes all of a record's input except the named fields. */
export const keepInput = (record: AuditRecord, names: ReadonlyArray<string>): AuditRecord => {
  const input = Object.fromEntries(Object.entries(record.input).filter(([name]) => names.includes(name)))
  const rest = names.includes("tuid") ? record : Struct.omit(record, ["server"])
  return { ...rest, input, isErased: true }
}

/** Erases the servers under a tuid prefix from some of their records. Returns whether more may remain. */
export const eraseAuditedServers = Effect.fnUntraced(function*(tx: Attempt, name: string, prefix: Tuple.Tuple) {
  const index = AuditedServers.in(tx.prefix, [])
  const limit = tx.pageSize(RECORDS_PER_TRANSACTION)
  const { begin, end } = Ranges.nestedSubtree(prefix, index.pack([name]))
  const entries = yield* index.range(tx, { begin, end, limit })
  const numbers = entries.filter(Table.isIntact).map(({ key: [, , number] }) => number)
  yield* allReads(numbers.map((number) => updateRecord(tx, number, (record) => keepInput(record, ["definition"]))))
  for (const entry of entries) index.remove(tx, entry)
  const hasMore = entries.length === limit
  if (!hasMore) restartAppends(tx, Ranges.nestedSubtree(prefix, conflictKey(tx, Tuple.pack([name]))))
  return hasMore
})

/**
 * Deletes up to `limit` expired records, and returns their number. A record that is damaged or dated in the future is
 * deleted once a later record has expired. The newest record always stays, because the next number follows from it.
 */
export const deleteExpiredRecords = Effect.fnUntraced(function*(tx: Attempt, limit: number) {
  const records = AuditRecords.in(tx.prefix, [])
  const [retention, oldest] = yield* allReads([
    AuditRetention.in(tx.prefix, []).read(tx, []),
    records.range(tx, { limit: limit + 1, snapshot: true })
  ])
  // Nothing is deleted while the stored retention is damaged, because it may have been longer than the default.
  if (retention?.damage !== undefined) return 0
  const cutoffMillis = tx.timeMillis - (retention?.value ?? DEFAULT_RETENTION_MILLIS)
  const newestIndex = oldest.findLastIndex(({ key }) => key !== undefined)
  let count = 0
  for (const [index, row] of oldest.slice(0, newestIndex).entries()) {
    if (!Table.isIntact(row)) continue
    if (row.value.startedMillis > tx.timeMillis + MAX_AHEAD_MILLIS) continue
    if (row.value.startedMillis > cutoffMillis) break
    count = index + 1
  }
  for (const row of oldest.slice(0, count)) {
    records.remove(tx, row)
    if (Table.isIntact(row) && row.value.server !== undefined) tx.clear(indexKey(tx, row.value.server, row.key[0]))
  }
  return count
})
