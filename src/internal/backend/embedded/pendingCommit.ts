/**
 * What a commit writes, once it is accepted, and whether what it read still holds: pure functions that
 * `optimisticStore.ts` and `backend/sqlite/database.ts` share. Keys are text here, see `encoding/bytes.ts`.
 */
import type { CommitRequest } from "../../../Backend.ts"
import type { BackendError } from "../../../BackendError.ts"
import { equalsBytes } from "../../../Tuple.ts"
import * as Bytes from "../../encoding/bytes.ts"
import { addBytes } from "../../encoding/counters.ts"

/** A value, or `undefined` for none. */
export type OptionalValue = Uint8Array | undefined

/** A key and its value. */
export type KvRow = readonly [key: string, value: Uint8Array]

/** The keys from `begin` to `end`. */
export interface StringRange {
  readonly begin: string
  readonly end: string
}

/** What a transaction saw of a range: all rows of it. */
export interface ObservedRange extends StringRange {
  readonly rows: ReadonlyArray<KvRow>
}

/** A commit that was accepted and is not yet durable. */
export interface PendingCommit {
  /** Provisional until it is durable: commits of another process may have come between. */
  version: number
  readonly request: CommitRequest
  /** Provisional like the version. */
  readonly writes: ReadonlyMap<string, OptionalValue>
  /** Ranges that it cleared before these writes, of so many keys that they are not named. */
  readonly clears: ReadonlyArray<StringRange>
  /** What must still hold when other processes wrote meanwhile. */
  readonly reads: ReadonlyArray<StringRange>
  readonly observed: ReadonlyArray<ObservedRange>
  readonly isReadOnly: boolean
  readonly done: (error: BackendError | undefined) => void
}

/** The ten bytes of a version. */
export const toVersionstamp = (version: number): Uint8Array => {
  const stamp = new Uint8Array(10)
  Bytes.writeUint32(stamp, 0, Math.floor(version / 2 ** 32))
  Bytes.writeUint32(stamp, 4, version)
  return stamp
}

/** Whether two values are the same bytes, or both none. */
export const sameValue = (a: OptionalValue, b: OptionalValue): boolean =>
  a === b || (a !== undefined && b !== undefined && equalsBytes(a, b))

/** The key of a mutation as text; those of our own transactions bring it with them. */
const mutationKey = (mutation: { readonly key: Uint8Array; readonly text?: string }): string =>
  mutation.text ?? Bytes.toText(mutation.key)

/** A cleared range with more keys is cleared as a range: its rows are not read, and nothing is kept for each of them. */
export const MAX_EXPANDED_CLEAR_KEYS = 128

/** What a commit comes to: ranges that are cleared whole, and then the final values of keys. */
export interface ResolvedWrites {
  readonly writes: ReadonlyMap<string, OptionalValue>
  readonly clears: ReadonlyArray<StringRange>
}

/** Whether a range holds a key. */
export const containsKey = (range: StringRange, key: string): boolean => range.begin <= key && key < range.end

/** The effects of a commit, given reads of what lies below it. */
export const resolveMutations = (
  request: CommitRequest,
  version: number,
  get: (key: string) => OptionalValue,
  rowsBetween: (begin: string, end: string, limit: number) => ReadonlyArray<KvRow>
): ResolvedWrites => {
  const writes = new Map<string, OptionalValue>()
  const clears: Array<StringRange> = []
  const current = (key: string) =>
    writes.has(key) ? writes.get(key) : clears.some((range) => containsKey(range, key)) ? undefined : get(key)
  const withVersionstamp = (bytes: Uint8Array, position: number) => {
    const out = bytes.slice()
    out.set(toVersionstamp(version), position)
    return out
  }
  // ranges come first as a rule, and may be very many: then there is no value to look for
  let hasValues = false
  const clearRange = (range: StringRange) => {
    if (hasValues) { for (const key of writes.keys()) if (containsKey(range, key)) writes.set(key, undefined) }
    const rows = rowsBetween(range.begin, range.end, MAX_EXPANDED_CLEAR_KEYS + 1)
    if (rows.length > MAX_EXPANDED_CLEAR_KEYS) clears.push(range)
    else for (const [key] of rows) writes.set(key, undefined)
  }
  for (const mutation of request.mutations) {
    hasValues ||= mutation.op !== "clearRange"
    switch (mutation.op) {
      case "set":
        writes.set(mutationKey(mutation), mutation.value)
        break
      case "clear":
        writes.set(mutationKey(mutation), undefined)
        break
      case "clearRange":
        clearRange({ begin: Bytes.toText(mutation.begin), end: Bytes.toText(mutation.end) })
        break
      case "add": {
        const key = mutationKey(mutation)
        writes.set(key, addBytes(current(key), mutation.operand))
        break
      }
      case "versionstampedKey":
        writes.set(Bytes.toText(withVersionstamp(mutation.key, mutation.position)), mutation.value)
        break
      case "versionstampedValue":
        writes.set(mutationKey(mutation), withVersionstamp(mutation.value, mutation.position))
        break
    }
  }
  return { writes, clears }
}

/** The effects of commits, one after another, as those of one. */
export const mergeWrites = (commits: ReadonlyArray<ResolvedWrites>): ResolvedWrites => {
  if (commits.length === 1) return commits[0]!
  const writes = new Map<string, OptionalValue>()
  const clears: Array<StringRange> = []
  for (const commit of commits) {
    for (const range of commit.clears) {
      clears.push(range)
      for (const key of writes.keys()) if (containsKey(range, key)) writes.delete(key)
    }
    commit.writes.forEach((value, key) => writes.set(key, value))
  }
  return { writes, clears }
}

/** The parts of a range that none of the others holds, in order. */
export const subtractRanges = (range: StringRange, others: ReadonlyArray<StringRange>): ReadonlyArray<StringRange> => {
  let parts: Array<StringRange> = [range]
  for (const other of others) {
    parts = parts.flatMap((part) => {
      if (other.end <= part.begin || part.end <= other.begin) return [part]
      const left = { begin: part.begin, end: other.begin }
      const right = { begin: other.end, end: part.end }
      return [left, right].filter(({ begin, end }) => begin < end)
    })
  }
  return parts
}

/** How far a read with a limit saw. */
export const scannedRange = (
  range: StringRange,
  rows: ReadonlyArray<KvRow>,
  limit: number,
  reverse: boolean
): StringRange => {
  if (rows.length === 0 || rows.length < limit) return range
  const last = rows[rows.length - 1]![0]
  return reverse ? { begin: last, end: range.end } : { begin: range.begin, end: `${last}\0` }
}

/**
 * Whether all that a commit must rely on is in the store as the transaction saw it. A range that it relies on and did
 * not read entirely does not hold: nobody knows what was there.
 */
export const validateReads = (
  commit: Pick<PendingCommit, "reads" | "observed">,
  rowsBetween: (begin: string, end: string) => ReadonlyArray<KvRow>
): boolean => {
  if (commit.reads.length === 0) return true
  const observed = [...commit.observed].sort((a, b) => a.begin < b.begin ? -1 : a.begin > b.begin ? 1 : 0)
  return commit.reads.every((read) => {
    const rows = observedRows(read, observed)
    if (rows === undefined) return false
    const currentRows = rowsBetween(read.begin, read.end)
    return currentRows.length === rows.size && currentRows.every(([key, value]) => sameValue(rows.get(key), value))
  })
}

/** What was seen of a range, or `undefined` when a part of it was not. */
const observedRows = (read: StringRange, observed: ReadonlyArray<ObservedRange>): ReadonlyMap<string, Uint8Array> | undefined => {
  const rows = new Map<string, Uint8Array>()
  let covered = read.begin
  for (const part of observed) {
    if (part.begin > covered || covered >= read.end) break
    if (part.end <= read.begin) continue
    for (const [key, value] of part.rows) if (read.begin <= key && key < read.end) rows.set(key, value)
    if (part.end > covered) covered = part.end
  }
  return covered >= read.end ? rows : undefined
}
