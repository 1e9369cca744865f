/**
 * Pure functions that compute a commit's writes and validate its reads, shared by `optimisticStore.ts`, `rebase.ts` and
 * the SQLite backend. Keys are latin1 strings (see `base/encoding/bytes.ts`).
 *
 * A _pending commit_ has passed its conflict check and is visible in this process, but is not yet written. Another
 * process may write to the file first. The commit therefore keeps the rows that it read, so that `validateReads` can
 * compare them again, and its request, so that `resolveMutations` can recompute writes such as an addition.
 */
import type { CommitRequest } from "../../../Backend.ts"
import type { BackendError } from "../../../BackendError.ts"
import * as Bytes from "../../base/encoding/bytes.ts"
import { addBytes } from "../../base/encoding/counters.ts"
import { writeUint32 } from "../../base/encoding/fixedWidth.ts"
import { compareKeys, type Direction } from "../shared/sortedMap.ts"
import { sameValue, VERSIONSTAMP_BYTES } from "../shared/values.ts"

/** A value, or `undefined` if the key is absent. */
export type OptionalValue = Uint8Array | undefined

export type KvRow = readonly [key: string, value: Uint8Array]

/** The keys from `begin` (inclusive) to `end` (exclusive). */
export interface StringRange {
  readonly begin: string
  readonly end: string
}

/** A range that a transaction read, with all rows that it contained. */
export interface ObservedRange extends StringRange {
  readonly rows: ReadonlyArray<KvRow>
}

/** What a transaction has read. */
export interface ReadHistory {
  /** Recorded only if other processes write to the same file. */
  readonly observed: ReadonlyArray<ObservedRange>
  /** Whether a result may have depended on a pending commit. */
  readonly hasReadPending: boolean
  /** Whether a result contained the versionstamp of a commit that is still pending. */
  readonly hasReadProvisionalStamp: boolean
}

/** A commit that later transactions of this process can read, but that is not yet durable. */
export interface PendingCommit {
  /**
   * Provisional until the commit is written, because it gets a new version if another process writes first (see
   * `rebase.ts`).
   */
  version: number
  /** Provisional, like `version`. */
  writeSet: ResolvedMutations
  readonly request: CommitRequest
  /** The ranges to revalidate after a commit by another process. */
  readonly reads: ReadonlyArray<StringRange>
  readonly history: ReadHistory
  readonly isReadOnly: boolean
  readonly done: (error: BackendError | undefined) => void
}

/** Encodes a version as a 10-byte versionstamp. */
export const toVersionstamp = (version: number): Uint8Array => {
  const stamp = new Uint8Array(VERSIONSTAMP_BYTES)
  writeUint32(stamp, 0, Math.floor(version / 2 ** 32))
  writeUint32(stamp, 4, version)
  return stamp
}

/** Returns the key of a mutation as a string. Mutations built by this library already carry that string. */
const mutationKey = (mutation: { readonly key: Uint8Array; readonly text?: string }): string =>
  mutation.text ?? Bytes.toLatin1(mutation.key)

/**
 * Maximum number of keys for which a range clear is expanded into single deletes. A larger range is cleared as a whole,
 * without reading or retaining its rows.
 */
const MAX_EXPANDED_CLEAR_KEYS = 128

/**
 * The net result of a commit: the ranges in `clears` are cleared first, and then the final values in `writes` are
 * applied.
 */
export interface ResolvedWrites {
  readonly writes: ReadonlyMap<string, OptionalValue>
  readonly clears: ReadonlyArray<StringRange>
}

/** The writes of one commit, with what they were computed from. */
export interface ResolvedMutations extends ResolvedWrites {
  /** The keys of additions and the ranges of clears, whose earlier contents determine the writes. */
  readonly inputs: ReadonlyArray<StringRange>
  /** The written keys whose key or value contains the commit's versionstamp. */
  readonly stampedKeys: ReadonlyArray<string>
}

export const NO_WRITES: ResolvedMutations = { writes: new Map(), clears: [], inputs: [], stampedKeys: [] }

export const keyRange = (key: string): StringRange => ({ begin: key, end: `${key}\0` })

export const overlaps = (a: StringRange, b: StringRange): boolean => a.begin < b.end && b.begin < a.end

export const containsKey = (range: StringRange, key: string): boolean => range.begin <= key && key < range.end

/** Resolves the mutations of a commit to final values. `get` and `rowsBetween` read the state before the commit. */
export const resolveMutations = (
  request: CommitRequest,
  version: number,
  get: (key: string) => OptionalValue,
  rowsBetween: (begin: string, end: string, limit: number) => ReadonlyArray<KvRow>
): ResolvedMutations => {
  const writes = new Map<string, OptionalValue>()
  const clears: Array<StringRange> = []
  const inputs: Array<StringRange> = []
  const stampedKeys: Array<string> = []
  const current = (key: string) => {
    if (writes.has(key)) return writes.get(key)
    const isCleared = clears.some((range) => containsKey(range, key))
    return isCleared ? undefined : get(key)
  }
  const withVersionstamp = (bytes: Uint8Array, position: number) => {
    const out = bytes.slice()
    out.set(toVersionstamp(version), position)
    return out
  }
  const setStamped = (key: string, value: Uint8Array) => {
    stampedKeys.push(key)
    writes.set(key, value)
  }
  // A range clear must also clear the keys that earlier mutations wrote, which needs a scan of `writes`. Range clears
  // usually come first and can be numerous, so the scan is skipped until another kind of mutation is seen.
  let hasValues = false
  const clearRange = (range: StringRange) => {
    inputs.push(range)
    if (hasValues) {
      for (const key of writes.keys()) if (containsKey(range, key)) writes.set(key, undefined)
    }
    const rows = rowsBetween(range.begin, range.end, MAX_EXPANDED_CLEAR_KEYS + 1)
    if (rows.length > MAX_EXPANDED_CLEAR_KEYS) clears.push(range)
    else for (const [key] of rows) writes.set(key, undefined)
  }
  for (const mutation of request.mutations) {
    if (mutation.op !== "clearRange") hasValues = true
    switch (mutation.op) {
      case "set":
        writes.set(mutationKey(mutation), mutation.value)
        break
      case "clear":
        writes.set(mutationKey(mutation), undefined)
        break
      case "clearRange":
        clearRange({ begin: Bytes.toLatin1(mutation.begin), end: Bytes.toLatin1(mutation.end) })
        break
      case "add": {
        const key = mutationKey(mutation)
        inputs.push(keyRange(key))
        writes.set(key, addBytes(current(key), mutation.operand))
        break
      }
      case "versionstampedKey":
        setStamped(Bytes.toLatin1(withVersionstamp(mutation.key, mutation.position)), mutation.value)
        break
      case "versionstampedValue":
        setStamped(mutationKey(mutation), withVersionstamp(mutation.value, mutation.position))
        break
    }
  }
  return { writes, clears, inputs, stampedKeys }
}

/** Merges the writes of consecutive commits. */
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

/** Returns the parts of `range` that are outside all of `others`, in order. */
export const subtractRanges = (range: StringRange, others: ReadonlyArray<StringRange>): ReadonlyArray<StringRange> => {
  let parts = [range]
  for (const other of others) {
    parts = parts.flatMap((part) => {
      if (!overlaps(part, other)) return [part]
      const sides = [{ begin: part.begin, end: other.begin }, { begin: other.end, end: part.end }]
      return sides.filter(({ begin, end }) => begin < end)
    })
  }
  return parts
}

/** Returns the part of `range` that a read with a limit actually covered. */
export const scannedRange = (
  range: StringRange,
  rows: ReadonlyArray<KvRow>,
  limit: number,
  direction: Direction
): StringRange => {
  if (rows.length === 0 || rows.length < limit) return range
  const last = rows[rows.length - 1]![0]
  return direction === "reverse" ? { begin: last, end: range.end } : { begin: range.begin, end: `${last}\0` }
}

/**
 * Returns whether every range in `reads` still contains the rows that the transaction observed. A range that the
 * transaction did not read completely fails validation, because its earlier contents are unknown.
 */
export const validateReads = (
  reads: ReadonlyArray<StringRange>,
  history: ReadHistory,
  rowsBetween: (begin: string, end: string, limit: number) => ReadonlyArray<KvRow>
): boolean => {
  if (reads.length === 0) return true
  const observed = history.observed.toSorted((a, b) => compareKeys(a.begin, b.begin))
  return reads.every((read) => {
    const rows = observedRows(read, observed)
    if (rows === undefined) return false
    const currentRows = rowsBetween(read.begin, read.end, rows.size + 1)
    return currentRows.length === rows.size && currentRows.every(([key, value]) => sameValue(rows.get(key), value))
  })
}

/** Returns the rows observed in `read`, or `undefined` if part of the range was not observed. */
const observedRows = (
  read: StringRange,
  observed: ReadonlyArray<ObservedRange>
): ReadonlyMap<string, Uint8Array> | undefined => {
  const rows = new Map<string, Uint8Array>()
  let covered = read.begin
  for (const part of observed) {
    if (part.begin > covered || covered >= read.end) break
    if (part.end <= read.begin) continue
    for (const [key, value] of part.rows) if (containsKey(read, key)) rows.set(key, value)
    if (part.end > covered) covered = part.end
  }
  return covered >= read.end ? rows : undefined
}
