/**
 * Computes the final values that a commit writes. A mutation such as an addition or a versionstamp depends on the earlier
 * contents or on the commit's version. These functions are pure, so that they can run again if either changes.
 */
import type { CommitRequest } from "../../../Backend.ts"
import * as Bytes from "../../base/encoding/bytes.ts"
import { addBytes } from "../../base/encoding/counters.ts"
import { writeUint32 } from "../../base/encoding/fixedWidth.ts"
import { VERSIONSTAMP_BYTES } from "../shared/values.ts"
import { containsKey, keyRange, type KvRow, type OptionalValue, type StringRange } from "./stringRanges.ts"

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
