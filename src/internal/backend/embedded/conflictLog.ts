/**
 * The keys and ranges written by recent commits, against which active transactions are checked for conflicts.
 *
 * The memory and SQLite backends lock nothing for a read, so this check is what prevents lost updates. If two
 * transactions read a key at version 7 and one writes it at version 8, the commit of the other finds that write here
 * and is rejected.
 *
 * Owner: `optimisticStore.ts`.
 */
import type { CommitRequest, KeyRange } from "../../../Backend.ts"
import * as Bytes from "../../base/encoding/bytes.ts"
import { SingleKeyRange } from "../../base/encoding/singleKey.ts"
import { containsKey, keyRange, type OptionalValue, overlaps, type StringRange } from "./stringRanges.ts"

/** The writes of one accepted commit, which need not be durable yet. */
export interface LoggedCommit {
  readonly version: number
  /** All keys that the commit changed. */
  readonly keys: ReadonlyArray<string>
  /** The ranges that the commit cleared, whether or not they contained keys. */
  readonly ranges: ReadonlyArray<StringRange>
}

/** Converts the bounds of a range to latin1 strings. */
export const toStringRange = (range: KeyRange): StringRange =>
  range instanceof SingleKeyRange
    ? keyRange(range.latin1)
    : { begin: Bytes.toLatin1(range.begin), end: Bytes.toLatin1(range.end) }

export class ConflictLog {
  readonly #commits: Array<LoggedCommit> = []
  /** The version of the latest commit that wrote each key. */
  #lastWriteVersions = new Map<string, number>()

  get size(): number {
    return this.#commits.length
  }

  add(version: number, request: CommitRequest, writes: ReadonlyMap<string, OptionalValue>): void {
    const keys = [...writes.keys()]
    const ranges: Array<StringRange> = []
    for (const mutation of request.mutations) if (mutation.op === "clearRange") ranges.push(toStringRange(mutation))
    for (const key of keys) this.#lastWriteVersions.set(key, version)
    this.#commits.push({ version, keys, ranges })
  }

  /** Returns whether a commit after `version` wrote to any of the ranges in `reads`. */
  conflicts(reads: ReadonlyArray<StringRange>, version: number): boolean {
    if (reads.length === 0 || this.#commits.length === 0) return false
    // A lookup of its first key settles a read of one key, so only wider reads are compared with each written key.
    for (const { begin, end } of reads) {
      const writeVersion = this.#lastWriteVersions.get(begin)
      const isWrittenSince = writeVersion !== undefined && writeVersion > version
      if (isWrittenSince && begin < end) return true
    }
    const multiKeyReads = reads.filter((read) => read.end > `${read.begin}\0`)
    for (let i = this.#commits.length - 1; i >= 0; i--) {
      const commit = this.#commits[i]!
      if (commit.version <= version) return false
      if (commit.ranges.some((written) => reads.some((read) => overlaps(read, written)))) return true
      if (commit.keys.some((key) => multiKeyReads.some((read) => containsKey(read, key)))) return true
    }
    return false
  }

  clear(): void {
    if (this.#commits.length === 0) return
    this.#commits.length = 0
    this.#lastWriteVersions = new Map()
  }

  /** Removes and returns the commits up to and including `version`. */
  removeUpTo(version: number): ReadonlyArray<LoggedCommit> {
    let count = 0
    while (count < this.#commits.length && this.#commits[count]!.version <= version) count++
    if (count === 0) return []
    const removed = this.#commits.splice(0, count)
    for (const commit of removed) {
      for (const key of commit.keys) {
        if (this.#lastWriteVersions.get(key) === commit.version) this.#lastWriteVersions.delete(key)
      }
    }
    return removed
  }
}
