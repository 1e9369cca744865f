/** The keys that an attempt cannot read, because one of its versionstamped keys may resolve to them. */
import * as BackendError from "../../../BackendError.ts"
import * as Bytes from "../../base/encoding/bytes.ts"

const STAMP_BYTES = 10
const MIN_STAMP = "\0".repeat(STAMP_BYTES)
const MAX_STAMP = "\xff".repeat(STAMP_BYTES)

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

/** Returns the range of a key in which the versionstamp follows `before`. */
export const toUnreadableRange = (keyString: string, before: string): UnreadableRange => {
  const position = before.length
  const after = keyString.slice(position + STAMP_BYTES)
  const begin = `${before}${MIN_STAMP}${after}`
  const end = `${before}${MAX_STAMP}${after}\0`
  return { begin, end, position }
}

export const covers = ({ begin, end }: UnreadableRange, keyString: string): boolean =>
  begin <= keyString && keyString < end

/** Returns the key at which a read at `version` reaches the first of the ranges that overlap it, or else its own end. */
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
