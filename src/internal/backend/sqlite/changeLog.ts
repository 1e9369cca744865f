/**
 * What the newest commits of a file changed: two small values beside its version, so that another process learns which of
 * the keys that it watches to read again, instead of reading all of them.
 *
 * It holds entries, oldest first. Each leads from the version before a flush to the one after it, and older ones give way
 * to newer ones. Who last looked at a version that no entry leads on from, knows nothing: its entry was too
 * long, or has been dropped.
 *
 * ```
 * <bytes: 4> <since: 8> <version: 8> <hashes: 2> <ranges: 2> (<hash: 4>)* (<length: 2> <begin> <length: 2> <end>)*
 * ```
 */
import type { Changes } from "../embedded/changeSummary.ts"
import type { Range } from "../embedded/pendingCommit.ts"

/** A longer entry is left out. */
const LIMIT_BYTES = 2_048

/** A value up to this length lies in one page with the version that is written with it, and costs no write of its own. */
const NEWER_BYTES = 470

/** So much is kept of the entries before them: those of some dozen small commits. */
const OLDER_BYTES = 1_440

/** The entries, in two values. Most commits write only the newer one. */
export interface Log {
  readonly older: Buffer
  readonly newer: Buffer
}

const HEAD_BYTES = 24

/** Writes an entry of so many bytes at the end of a value. */
const writeEntry = (value: Buffer, bytes: number, since: number, version: number, { hashes, ranges }: Changes) => {
  let at = value.writeUInt32LE(bytes, value.length - bytes)
  at = value.writeDoubleLE(since, at)
  at = value.writeDoubleLE(version, at)
  at = value.writeUInt16LE(hashes.length, at)
  at = value.writeUInt16LE(ranges.length, at)
  for (const hash of hashes) at = value.writeUInt32LE(hash, at)
  for (const { begin, end } of ranges) {
    for (const bound of [begin, end]) {
      at = value.writeUInt16LE(bound.length, at)
      at += value.write(bound, at, "latin1")
    }
  }
}

/** The newer entries, behind as many of the older ones as fit. */
const newestOf = (older: Buffer, newer: Buffer): Buffer => {
  for (let at = 0; at + HEAD_BYTES <= older.length; at += Math.max(HEAD_BYTES, older.readUInt32LE(at))) {
    if (older.length - at + newer.length <= OLDER_BYTES) return Buffer.concat([older.subarray(at), newer])
  }
  return newer
}

/** A log with one more entry. */
export const append = ({ newer, older }: Log, since: number, version: number, changes: Changes): Log => {
  let bytes = HEAD_BYTES + 4 * changes.hashes.length
  for (const { begin, end } of changes.ranges) bytes += 2 + begin.length + 2 + end.length
  if (bytes > LIMIT_BYTES) return { older, newer }
  const fits = newer.length + bytes <= NEWER_BYTES
  const value = Buffer.allocUnsafe(fits ? newer.length + bytes : bytes)
  if (fits) value.set(newer)
  writeEntry(value, bytes, since, version, changes)
  return { older: fits ? older : newestOf(older, newer), newer: value }
}

const decode = (entry: Buffer): Changes => {
  const hashes: Array<number> = []
  const bounds: Array<string> = []
  let at = HEAD_BYTES
  for (let left = entry.readUInt16LE(20); left > 0; left--, at += 4) hashes.push(entry.readUInt32LE(at))
  for (let left = 2 * entry.readUInt16LE(22); left > 0; left--) {
    const length = entry.readUInt16LE(at)
    bounds.push(entry.toString("latin1", at + 2, at + 2 + length))
    at += 2 + length
  }
  const ranges: Array<Range> = []
  for (let i = 0; i < bounds.length; i += 2) ranges.push({ begin: bounds[i]!, end: bounds[i + 1]! })
  return { hashes, ranges }
}

/** What was changed since a version up to another one; `undefined` when the log does not say. */
export const changesBetween = ({ newer, older }: Log, since: number, version: number): Changes | undefined => {
  const log = Buffer.concat([older, newer])
  const hashes: Array<number> = []
  const ranges: Array<Range> = []
  let known = since
  try {
    for (let at = 0; at < log.length;) {
      const entry = log.subarray(at, at + Math.max(HEAD_BYTES, log.readUInt32LE(at)))
      at += entry.length
      const to = entry.readDoubleLE(12)
      if (to <= known) continue
      if (entry.readDoubleLE(4) > known) return undefined
      const changes = decode(entry)
      for (const hash of changes.hashes) hashes.push(hash)
      for (const range of changes.ranges) ranges.push(range)
      known = to
    }
  } catch {
    // damaged bytes
    return undefined
  }
  return known === version ? { hashes, ranges } : undefined
}
