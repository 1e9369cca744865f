/**
 * A bounded log of the keys that recent commits changed, stored as two small values next to the database version. Other
 * processes use it to re-read only the affected watched keys instead of all of them.
 *
 * Entries are ordered oldest first, and new entries evict old ones. Each entry covers one flush, from the version
 * before it to the version after it. If an entry was too large or has been evicted, the log has a gap, and a reader
 * that needs that entry cannot tell what changed.
 *
 * ```
 * <bytes: 4> <since: 8> <version: 8> <hashes: 2> <ranges: 2> (<hash: 4>)* (<length: 2> <begin> <length: 2> <end>)*
 * ```
 */
import type { ChangeSummary } from "../embedded/changeSummary.ts"
import type { StringRange } from "../embedded/pendingCommit.ts"

/** Maximum size of an entry. Larger entries are omitted. */
const MAX_ENTRY_BYTES = 2_048

/**
 * Maximum size of the newer segment. Up to this size, the segment shares a database page with the version row, which
 * every commit writes anyway.
 */
const MAX_NEWER_BYTES = 470

/** Maximum size of the older segment, enough for a few dozen small commits. */
const MAX_OLDER_BYTES = 1_440

/** The two stored values that contain the entries. Most commits write only `newer`. */
export interface Segments {
  readonly older: Buffer
  readonly newer: Buffer
}

const HEADER_BYTES = 24

/** Encodes an entry into the last `bytes` bytes of `value`. */
const writeEntry = (
  value: Buffer,
  bytes: number,
  since: number,
  version: number,
  { hashes, ranges }: ChangeSummary
) => {
  let offset = value.writeUInt32LE(bytes, value.length - bytes)
  offset = value.writeDoubleLE(since, offset)
  offset = value.writeDoubleLE(version, offset)
  offset = value.writeUInt16LE(hashes.length, offset)
  offset = value.writeUInt16LE(ranges.length, offset)
  for (const hash of hashes) offset = value.writeUInt32LE(hash, offset)
  for (const { begin, end } of ranges) {
    for (const bound of [begin, end]) {
      offset = value.writeUInt16LE(bound.length, offset)
      offset += value.write(bound, offset, "latin1")
    }
  }
}

/** Returns the entries of `newer`, preceded by as many of the latest entries of `older` as fit. */
const mergeSegments = (older: Buffer, newer: Buffer): Buffer => {
  for (
    let offset = 0;
    offset + HEADER_BYTES <= older.length;
    offset += Math.max(HEADER_BYTES, older.readUInt32LE(offset))
  ) {
    if (older.length - offset + newer.length <= MAX_OLDER_BYTES) return Buffer.concat([older.subarray(offset), newer])
  }
  return newer
}

/** Returns the log with one entry appended. */
export const append = (
  { newer, older }: Segments,
  since: number,
  version: number,
  changes: ChangeSummary
): Segments => {
  let bytes = HEADER_BYTES + 4 * changes.hashes.length
  for (const { begin, end } of changes.ranges) bytes += 2 + begin.length + 2 + end.length
  if (bytes > MAX_ENTRY_BYTES) return { older, newer }
  const fits = newer.length + bytes <= MAX_NEWER_BYTES
  const value = Buffer.allocUnsafe(fits ? newer.length + bytes : bytes)
  if (fits) value.set(newer)
  writeEntry(value, bytes, since, version, changes)
  return { older: fits ? older : mergeSegments(older, newer), newer: value }
}

const decode = (entry: Buffer): ChangeSummary => {
  const hashes: Array<number> = []
  const bounds: Array<string> = []
  let offset = HEADER_BYTES
  for (let remaining = entry.readUInt16LE(20); remaining > 0; remaining--, offset += 4) {
    hashes.push(entry.readUInt32LE(offset))
  }
  for (let remaining = 2 * entry.readUInt16LE(22); remaining > 0; remaining--) {
    const length = entry.readUInt16LE(offset)
    bounds.push(entry.toString("latin1", offset + 2, offset + 2 + length))
    offset += 2 + length
  }
  const ranges: Array<StringRange> = []
  for (let i = 0; i < bounds.length; i += 2) ranges.push({ begin: bounds[i]!, end: bounds[i + 1]! })
  return { hashes, ranges }
}

/** Returns the changes after `since` up to `version`, or `undefined` if the log does not cover that interval. */
export const changesBetween = (
  { newer, older }: Segments,
  since: number,
  version: number
): ChangeSummary | undefined => {
  const log = Buffer.concat([older, newer])
  const hashes: Array<number> = []
  const ranges: Array<StringRange> = []
  let coveredVersion = since
  try {
    for (let offset = 0; offset < log.length;) {
      const entry = log.subarray(offset, offset + Math.max(HEADER_BYTES, log.readUInt32LE(offset)))
      offset += entry.length
      const entryVersion = entry.readDoubleLE(12)
      if (entryVersion <= coveredVersion) continue
      if (entry.readDoubleLE(4) > coveredVersion) return undefined
      const changes = decode(entry)
      for (const hash of changes.hashes) hashes.push(hash)
      for (const range of changes.ranges) ranges.push(range)
      coveredVersion = entryVersion
    }
  } catch {
    // The stored log is corrupt.
    return undefined
  }
  return coveredVersion === version ? { hashes, ranges } : undefined
}
