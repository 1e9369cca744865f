/**
 * A bounded log of the keys that recent flushes changed, in the table `change_log`. Other processes read it to learn
 * which of their transactions and watches an external commit affects.
 *
 * SQLite itself shows only that another connection has committed, and not which keys it wrote. A _flush_ is one SQLite
 * transaction, in which a process writes a group of commits.
 *
 * Owner: `database.ts`, one instance per connection.
 *
 * 1. Each row covers one flush, from the version before it to the version after it. If the rows do not cover an
 *    interval, because they were deleted or another program wrote to the database, any key may have changed.
 * 2. A row's id is the total size of all rows up to it. The log is therefore trimmed to a size by comparing ids.
 *
 * ```
 * changes = <ranges: 2> (<length: 2> <begin> <length: 2> <end>)* (<length: 2> <key>)*
 * ```
 */
import type { DatabaseSync, StatementSync } from "node:sqlite"
import { isBytes } from "../../base/platform/realms.ts"
import { ALL_KEYS, type ChangeSet } from "../embedded/changeSet.ts"
import { keyRange, type StringRange } from "../embedded/stringRanges.ts"
import { prepareArrayQuery } from "./kvTable.ts"

/** Size of the retained rows. It covers about a tenth of a second at the highest commit rates. */
export const MAX_LOG_BYTES = 524_288

/** Number of bytes that are appended between two deletions of old rows. */
const TRIM_INTERVAL_BYTES = 32_768

/** Maximum size of a row. A larger set is stored as `MAX_RANGES` ranges that cover it. */
const MAX_ROW_BYTES = MAX_LOG_BYTES / 2
const MAX_RANGES = 12

/** Bytes that are added to the size of a row's keys when the size of the log is computed. */
const ROW_OVERHEAD_BYTES = 24

/** The changes of the commits after version `since`. */
export interface LoggedChanges extends ChangeSet {
  readonly since: number
  readonly version: number
}

export class ChangeLog {
  readonly #insert: StatementSync
  readonly #select: StatementSync
  readonly #selectLastId: StatementSync
  readonly #trim: StatementSync

  constructor(db: DatabaseSync) {
    this.#insert = db.prepare("INSERT INTO change_log VALUES (?, ?, ?, ?)")
    this.#select = prepareArrayQuery(db, "SELECT id, since, version, changes FROM change_log WHERE id > ? ORDER BY id")
    this.#selectLastId = prepareArrayQuery(db, "SELECT coalesce(max(id), 0) FROM change_log")
    this.#trim = db.prepare("DELETE FROM change_log WHERE id < ?")
  }

  /** Returns the id of the newest row. */
  lastId(): number {
    return this.#selectLastId.get()![0] as number
  }

  /** Appends a row after the newest row, `lastId`, inside a write transaction. Returns the new row's id. */
  append(lastId: number, changes: LoggedChanges): number {
    const encoded = encode(changes)
    const id = nextId(lastId, encoded)
    this.#insert.get(id, changes.since, changes.version, encoded)
    const startsInterval = Math.floor(id / TRIM_INTERVAL_BYTES) > Math.floor(lastId / TRIM_INTERVAL_BYTES)
    if (startsInterval) this.#trim.get(id - MAX_LOG_BYTES)
    return id
  }

  /**
   * Returns the changes from version `since` to `version`, which follow the row `afterId`. If rows are missing, it
   * reports that any key may have changed.
   */
  read(afterId: number, since: number, version: number) {
    const rows = this.#select.all(afterId) as unknown as Array<[number, number, number, unknown]>
    const changes: Array<LoggedChanges> = []
    let covered = since
    for (const [index, [id, rowSince, rowVersion, encoded]] of rows.entries()) {
      // After a restore, a row of another history can begin at the right version, but follow another row.
      const isNext = isBytes(encoded) && id === nextId(rows[index - 1]?.[0] ?? afterId, encoded)
      const decoded = isNext && rowSince === covered ? decode(encoded) : undefined
      if (decoded === undefined) break
      changes.push({ keys: decoded.keys, ranges: decoded.ranges, since: rowSince, version: rowVersion })
      covered = rowVersion
    }
    // After a restore, rows of another history can follow `afterId` although the version is the same.
    const isComplete = covered === version && changes.length === rows.length
    return {
      lastId: rows.at(-1)?.[0] ?? afterId,
      changes: isComplete ? changes : [{ ...ALL_KEYS, since, version }],
      isComplete
    }
  }
}

const nextId = (lastId: number, encoded: Uint8Array): number => lastId + ROW_OVERHEAD_BYTES + encoded.length

const encode = (changes: ChangeSet): Buffer => {
  const strings = changes.ranges.length === 0
    ? changes.keys
    : [...changes.ranges.flatMap(({ begin, end }) => [begin, end]), ...changes.keys]
  let bytes = 2
  for (const text of strings) bytes += 2 + text.length
  if (bytes > MAX_ROW_BYTES) return encode({ keys: [], ranges: coveringRanges(changes) })
  let encoded = uint16(changes.ranges.length)
  for (const text of strings) encoded += uint16(text.length) + text
  return Buffer.from(encoded, "latin1")
}

const uint16 = (value: number): string => String.fromCharCode(value >> 8, value & 0xff)

/** Decodes a row's changes. Returns `undefined` if they are corrupt. */
const decode = (encoded: Uint8Array): ChangeSet | undefined => {
  const text = Buffer.from(encoded.buffer, encoded.byteOffset, encoded.length).toString("latin1")
  const uint16At = (offset: number) => text.charCodeAt(offset) << 8 | text.charCodeAt(offset + 1)
  const keys: Array<string> = []
  let offset = 2
  while (offset < text.length) {
    const start = offset + 2
    offset = start + uint16At(offset)
    keys.push(text.slice(start, offset))
  }
  const boundCount = 2 * uint16At(0)
  if (offset !== text.length || keys.length < boundCount) return undefined
  const bounds = keys.splice(0, boundCount)
  const ranges: Array<StringRange> = []
  for (let i = 0; i < bounds.length; i += 2) ranges.push({ begin: bounds[i]!, end: bounds[i + 1]! })
  return { keys, ranges }
}

/** Returns at most `MAX_RANGES` ranges that cover a set, split where neighbours have the shortest common prefix. */
const coveringRanges = ({ keys, ranges }: ChangeSet): ReadonlyArray<StringRange> => {
  const parts = [...keys.map(keyRange), ...ranges].sort((a, b) => a.begin < b.begin ? -1 : 1)
  const splits = parts.slice(1)
    .map((part, i) => ({ index: i + 1, common: commonPrefixLength(parts[i]!.begin, part.begin) }))
    .sort((a, b) => a.common - b.common)
  const splitIndexes = splits.slice(0, MAX_RANGES - 1).map(({ index }) => index)
  const starts = [0, ...splitIndexes].sort((a, b) => a - b)
  return starts.map((start, i) => {
    const group = parts.slice(start, starts[i + 1])
    const end = group.reduce((greatest, part) => part.end > greatest ? part.end : greatest, "")
    return { begin: group[0]!.begin, end }
  })
}

const commonPrefixLength = (a: string, b: string): number => {
  let index = 0
  while (index < a.length && a[index] === b[index]) index++
  return index
}
