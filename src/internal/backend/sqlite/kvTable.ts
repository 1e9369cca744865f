/**
 * The key-value table, with range tombstones for large clears. Deleting a million rows takes seconds, so a commit only
 * records the cleared range and the rows are deleted later.
 *
 * Owner: `database.ts`. All state is stored in the database, so other processes see it and can continue the deletion,
 * including after a restart.
 *
 * 1. `range_tombstones` contains disjoint ranges. Rows of `kv` within these ranges are dead. `kv_staged` contains
 *    exactly the rows that were written into such a range after it was cleared.
 * 2. A deletion pass handles the first keys of a tombstone in one commit: it deletes their dead rows, moves their
 *    staged rows into `kv`, and advances the start of the tombstone. Reads return the same results before and after a
 *    pass, so a pass that never runs only wastes disk space.
 * 3. The stored version is negative while tombstones exist, so reading the version shows whether they must be loaded.
 * 4. The cached tombstones belong to one state of the database. `refreshTombstones` is called on every read of the
 *    version, and `invalidateTombstones` on every rollback.
 */
import type { DatabaseSync, StatementSync } from "node:sqlite"
import * as Bytes from "../../base/encoding/bytes.ts"
import { containsKey, overlaps, type StringRange, subtractRanges } from "../embedded/stringRanges.ts"
import type { Direction } from "../shared/sortedMap.ts"

/** Maximum number of rows that a clear deletes in its own commit, which takes a few milliseconds. */
const MAX_INLINE_DELETE_ROWS = 500

/** The `LIMIT` with which SQLite returns all rows. */
const NO_LIMIT = -1

type TableStatements = ReturnType<typeof prepareStatements>

/** Prepares a query that returns rows as arrays, which avoids building the column names for every row. */
export const prepareArrayQuery = (db: DatabaseSync, sql: string): StatementSync => {
  const statement = db.prepare(sql)
  statement.setReturnArrays(true)
  return statement
}

// The limit is written as `? + 0` because SQLite recompiles a statement on every run if its limit is a bare parameter.
const prepareStatements = (db: DatabaseSync, table: string) => ({
  get: prepareArrayQuery(db, `SELECT v FROM ${table} WHERE k = ?`),
  forward: prepareArrayQuery(db, `SELECT k, v FROM ${table} WHERE k >= ? AND k < ? ORDER BY k LIMIT ? + 0`),
  backward: prepareArrayQuery(db, `SELECT k, v FROM ${table} WHERE k >= ? AND k < ? ORDER BY k DESC LIMIT ? + 0`),
  set: db.prepare(`INSERT INTO ${table} (k, v) VALUES (?, ?) ON CONFLICT (k) DO UPDATE SET v = excluded.v`),
  delete: db.prepare(`DELETE FROM ${table} WHERE k = ?`),
  deleteRange: db.prepare(`DELETE FROM ${table} WHERE k >= ? AND k < ?`),
  /** Selects the key at a given offset within a range. */
  keyAtOffset: db.prepare(`SELECT k FROM ${table} WHERE k >= ? AND k < ? ORDER BY k LIMIT 1 OFFSET ?`)
})

const encodeKey = (key: string): Buffer => Buffer.from(key, "latin1")
const decodeKey = (key: unknown): string => Bytes.toLatin1(key as Uint8Array)

/** Size of the scratch buffers. Most keys and many values are shorter. */
const SCRATCH_BYTES = 128

/**
 * Returns one view for each length below `SCRATCH_BYTES`, all over the same off-heap buffer. The views can be reused
 * because SQLite copies bound parameters.
 */
const makeScratchViews = (): ReadonlyArray<Uint8Array> => {
  const buffer = new ArrayBuffer(SCRATCH_BYTES)
  return Array.from({ length: SCRATCH_BYTES }, (_, length) => new Uint8Array(buffer, 0, length))
}

const keyScratch = makeScratchViews()
const valueScratch = makeScratchViews()

/** Encodes a key into the scratch buffer. The result is valid until the next call. */
const scratchKey = (key: string): Uint8Array => {
  if (key.length >= SCRATCH_BYTES) return encodeKey(key)
  const array = keyScratch[key.length]!
  for (let i = 0; i < key.length; i++) array[i] = key.charCodeAt(i)
  return array
}

const scratchValue = (value: Uint8Array): Uint8Array => {
  if (value.length >= SCRATCH_BYTES) return value
  const array = valueScratch[value.length]!
  array.set(value)
  return array
}

/** A row as SQLite returns it. Columns are dynamically typed, so the value can have any type. */
type RawRow = readonly [key: string, value: unknown]

export class KvTable {
  readonly #db: DatabaseSync
  readonly #kv: TableStatements
  readonly #staged: TableStatements
  /** The cached tombstones in key order, or `undefined` if they must be reloaded. */
  #tombstones: ReadonlyArray<StringRange> | undefined

  constructor(db: DatabaseSync) {
    this.#db = db
    this.#kv = prepareStatements(db, "kv")
    this.#staged = prepareStatements(db, "kv_staged")
  }

  /** Whether tombstones may exist, as of the last read of the version. */
  get hasTombstones(): boolean {
    return this.#tombstones === undefined || this.#tombstones.length > 0
  }

  /**
   * Updates the cached tombstones after a read of the version. `hasTombstones` is true if the stored version is
   * negative.
   */
  refreshTombstones({ hasTombstones }: { readonly hasTombstones: boolean }): void {
    this.#tombstones = hasTombstones ? this.#loadTombstones() : []
  }

  invalidateTombstones(): void {
    this.#tombstones = undefined
  }

  get(key: string): Uint8Array | undefined {
    return this.#tableForKey(key).get.get(scratchKey(key))?.[0] as Uint8Array | undefined
  }

  range(begin: string, end: string, limit: number, direction: Direction): Array<RawRow> {
    const parts = this.#splitByTable({ begin, end })
    if (direction === "reverse") parts.reverse()
    const found: Array<RawRow> = []
    for (const [table, part] of parts) {
      const remaining = limit === Infinity ? NO_LIMIT : limit - found.length
      if (remaining === 0) break
      const statement = direction === "reverse" ? table.backward : table.forward
      for (const row of statement.all(scratchKey(part.begin), encodeKey(part.end), remaining)) {
        found.push([decodeKey(row[0]), row[1]])
      }
    }
    return found
  }

  write(key: string, value: Uint8Array | undefined): void {
    const table = this.#tableForKey(key)
    // `get` avoids the result object that `run` allocates.
    if (value === undefined) table.delete.get(scratchKey(key))
    else table.set.get(scratchKey(key), scratchValue(value))
  }

  /** Clears a range inside a write transaction. A small range is deleted immediately, and a large one gets a tombstone. */
  clear(range: StringRange): void {
    const tombstones = this.#getTombstones()
    if (tombstones.some((tombstone) => overlaps(tombstone, range))) {
      this.#staged.deleteRange.run(encodeKey(range.begin), encodeKey(range.end))
    }
    const added: Array<StringRange> = []
    for (const part of subtractRanges(range, tombstones)) {
      const [begin, end] = [encodeKey(part.begin), encodeKey(part.end)]
      const isSmall = this.#kv.keyAtOffset.get(begin, end, MAX_INLINE_DELETE_ROWS) === undefined
      if (isSmall) this.#kv.deleteRange.run(begin, end)
      else added.push(part)
    }
    if (added.length > 0) this.#addTombstones(added)
  }

  /** Deletes up to `maxRows` dead rows inside a write transaction. */
  deleteDeadRows(maxRows: number): void {
    const first = this.#getTombstones()[0]
    if (first === undefined) return
    const [begin, end] = [encodeKey(first.begin), encodeKey(first.end)]
    // The pass covers at most `maxRows` rows of each table.
    let passEnd = first.end
    for (const table of [this.#kv, this.#staged]) {
      const row = table.keyAtOffset.get(begin, end, maxRows)
      if (row === undefined) continue
      const key = decodeKey(row.k)
      if (key < passEnd) passEnd = key
    }
    const until = encodeKey(passEnd)
    this.#kv.deleteRange.run(begin, until)
    this.#db.prepare("INSERT INTO kv SELECT k, v FROM kv_staged WHERE k >= ? AND k < ?").run(begin, until)
    this.#staged.deleteRange.run(begin, until)
    if (passEnd === first.end) this.#db.prepare("DELETE FROM range_tombstones WHERE begin_key = ?").run(begin)
    else this.#db.prepare("UPDATE range_tombstones SET begin_key = ? WHERE begin_key = ?").run(until, begin)
    this.#tombstones = this.#loadTombstones()
  }

  #addTombstones(ranges: ReadonlyArray<StringRange>): void {
    const insert = this.#db.prepare("INSERT INTO range_tombstones VALUES (?, ?)")
    for (const { begin, end } of ranges) insert.run(encodeKey(begin), encodeKey(end))
    this.#tombstones = this.#loadTombstones()
  }

  #loadTombstones(): ReadonlyArray<StringRange> {
    const rows = this.#db.prepare("SELECT begin_key, end_key FROM range_tombstones ORDER BY begin_key").all()
    return rows.map((row) => ({ begin: decodeKey(row.begin_key), end: decodeKey(row.end_key) }))
  }

  #getTombstones(): ReadonlyArray<StringRange> {
    if (this.#tombstones !== undefined) return this.#tombstones
    const version = Number(this.#db.prepare("SELECT value FROM meta WHERE name = 'version'").get()?.value)
    this.#tombstones = version < 0 ? this.#loadTombstones() : []
    return this.#tombstones
  }

  #tableForKey(key: string): TableStatements {
    const ranges = this.#getTombstones()
    return ranges.some((range) => containsKey(range, key)) ? this.#staged : this.#kv
  }

  /** Splits a range into ordered parts, each paired with the table that contains its live rows. */
  #splitByTable(range: StringRange): Array<readonly [TableStatements, StringRange]> {
    const tombstones = this.#getTombstones().filter((tombstone) => overlaps(tombstone, range))
    if (tombstones.length === 0) return [[this.#kv, range]]
    const parts = subtractRanges(range, tombstones).map((part) => [this.#kv, part] as const)
    for (const tombstone of tombstones) {
      const begin = tombstone.begin < range.begin ? range.begin : tombstone.begin
      const end = tombstone.end < range.end ? tombstone.end : range.end
      parts.push([this.#staged, { begin, end }])
    }
    return parts.sort((a, b) => (a[1].begin < b[1].begin ? -1 : 1))
  }
}
