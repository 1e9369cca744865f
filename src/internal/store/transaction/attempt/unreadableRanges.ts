/**
 * The keys that an attempt cannot read, because one of its versionstamped keys may resolve to them. The store fills in
 * ten bytes of such a key at the commit. Until then, a read of any key that it could become has no known answer, and
 * fails with `AccessedUnreadable`.
 */
import * as BackendError from "../../../../BackendError.ts"
import { type VersionstampedKey, versionstampedKeyRange } from "../../../backend/shared/values.ts"
import * as Bytes from "../../../base/encoding/bytes.ts"

/**
 * The range of keys that a versionstamped key can resolve to. The bounds are strings because every read is compared
 * with every range.
 */
export interface UnreadableRange {
  readonly begin: string
  readonly end: string
  /** Byte offset of the versionstamp in the key. */
  readonly position: number
}

const toRange = (mutation: VersionstampedKey): UnreadableRange => {
  const [begin, end] = versionstampedKeyRange(mutation)
  return { begin, end, position: mutation.position }
}

/** The versionstamped keys of an attempt. Their ranges are computed only when a read needs them. */
export class StampedKeys {
  readonly mutations: Array<VersionstampedKey> = []
  readonly #ranges: Array<UnreadableRange> = []
  /** The bytes before the versionstamps, and their distinct lengths. They spare most reads a scan of the ranges. */
  readonly #prefixes = new Set<string>()
  #lengths: ReadonlyArray<number> = []

  add(mutation: VersionstampedKey): void {
    const { key, position } = mutation
    this.mutations.push(mutation)
    this.#prefixes.add(Bytes.prefixToLatin1(key, position))
    if (!this.#lengths.includes(position)) this.#lengths = this.#lengths.concat(position)
  }

  /** Forgets all but the first `count` keys. */
  truncate(count: number): void {
    this.mutations.length = count
    this.#ranges.length = Math.min(count, this.#ranges.length)
  }

  get ranges(): ReadonlyArray<UnreadableRange> {
    while (this.#ranges.length < this.mutations.length) this.#ranges.push(toRange(this.mutations[this.#ranges.length]!))
    return this.#ranges
  }

  /** Returns whether one of the keys can resolve to this key. */
  covers(keyString: string): boolean {
    return this.#lengths.some((length) => this.#prefixes.has(keyString.slice(0, length))) &&
      this.ranges.some(({ begin, end }) => begin <= keyString && keyString < end)
  }
}

/**
 * Returns how far a read from `low` to `high` on the snapshot `version` can go before it meets an unreadable range. If
 * it meets none, that is `high`, or `low` for a reverse read.
 */
export const nearestBound = (
  overlapping: ReadonlyArray<UnreadableRange>,
  version: bigint,
  low: string,
  high: string,
  reverse: boolean
): string => {
  let bound = reverse ? low : high
  for (const range of overlapping) {
    // The commit's version is above the read version, so the keys of earlier commits stay readable.
    const begin = Bytes.fromLatin1(range.begin)
    new DataView(begin.buffer, begin.byteOffset).setBigUint64(range.position, version + 1n)
    const from = Bytes.toLatin1(begin)
    const to = range.end
    if (from >= high) continue
    if (reverse) {
      if (to > bound) bound = to < high ? to : high
    } else if (from < bound) bound = from > low ? from : low
  }
  return bound
}

export const unreadableError = (operation: string) =>
  new BackendError.AccessedUnreadable({
    message:
      `cannot ${operation} a key that this transaction writes with a versionstamp. The versionstamp is known only after the commit`
  })
