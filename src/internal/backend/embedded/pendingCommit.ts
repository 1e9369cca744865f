/**
 * A _pending commit_ has passed its conflict check and is visible in this process, but is not yet written. Another
 * process may write to the file first. The commit therefore keeps the rows that it read, so that `validateReads` can
 * compare them again, and its request, so that writes such as an addition can be recomputed (`resolvedWrites.ts`).
 */
import type { CommitRequest } from "../../../Backend.ts"
import type { BackendError } from "../../../BackendError.ts"
import { compareKeys } from "../shared/sortedMap.ts"
import { sameValue } from "../shared/values.ts"
import type { ResolvedMutations } from "./resolvedWrites.ts"
import { containsKey, type KvRow, type StringRange } from "./stringRanges.ts"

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
