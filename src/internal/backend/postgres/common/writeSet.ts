/**
 * Reduces a commit request to its read conflicts and its writes, which apply in this order: range clears, at most one
 * mutation per key, and versionstamped keys.
 *
 * The SQL procedure `commit` applies each kind of write with one statement, and not in the order of the request. The
 * mutations of a key are therefore merged here: a set to 5 and a later add of 1 become a set to 6. The result also
 * lists the _partitions_ (normally tenants) whose locks the commit needs.
 *
 * _Read conflicts_ are the keys and ranges that must not have changed since the transaction's snapshot. A
 * _versionstamp_ is the commit's version and its index among the commits that share that version. It is filled into a
 * key or value at the commit, so the final key is not known here.
 */
import type { CommitRequest, KeyRange, Mutation } from "../../../../Backend.ts"
import * as Bytes from "../../../base/encoding/bytes.ts"
import { addBytes } from "../../../base/encoding/counters.ts"
import { writeUint16, writeUint32 } from "../../../base/encoding/fixedWidth.ts"
import { SingleKeyRange } from "../../../base/encoding/singleKey.ts"
import { VERSIONSTAMP_BYTES, type VersionstampedKey, versionstampedKeyRange } from "../../shared/values.ts"
import { invalidArgumentError, multipleDirectoriesError } from "./errors.ts"
import { type Partition, partitionOf, partitionOfRange } from "./partitions.ts"

type PointMutation = Exclude<Mutation, { readonly op: "clearRange" | "versionstampedKey" }>

export interface ReadWriteSet {
  /** Neither `clears` nor `readRanges` contains an empty or inverted range. */
  readonly clears: ReadonlyArray<KeyRange>
  /** Keyed by the key as a latin1 string. */
  readonly points: ReadonlyMap<string, PointMutation>
  readonly versionstampedKeys: ReadonlyArray<VersionstampedKey>
  readonly readKeys: ReadonlyArray<string>
  readonly readRanges: ReadonlyArray<KeyRange>
  /** The partitions that the request reads or writes. If it reads a partition, that partition is first. */
  readonly partitions: ReadonlyArray<Partition>
  /** Total length of the keys and values. */
  readonly bytes: number
}

export const toVersionstamp = (version: bigint, index: number): Uint8Array => {
  const stamp = new Uint8Array(VERSIONSTAMP_BYTES)
  writeUint32(stamp, 0, Number(version >> 32n))
  writeUint32(stamp, 4, Number(BigInt.asUintN(32, version)))
  writeUint16(stamp, 8, index)
  return stamp
}

class WriteSetBuilder {
  readonly clears: Array<KeyRange> = []
  readonly points = new Map<string, PointMutation>()
  versionstampedKeys: Array<VersionstampedKey> = []

  apply(mutation: Mutation): void {
    if (mutation.op === "clearRange") this.#clearRange(mutation)
    else if (mutation.op === "versionstampedKey") this.versionstampedKeys.push(mutation)
    else if (mutation.op === "add") this.#add(mutation)
    else this.points.set(Bytes.toLatin1(mutation.key), mutation)
  }

  /** An attempt lists its range clears first, so there are usually no earlier writes to scan. */
  #clearRange(range: KeyRange): void {
    const begin = Bytes.toLatin1(range.begin)
    const end = Bytes.toLatin1(range.end)
    if (begin >= end) return
    for (const keyString of this.points.keys()) if (begin <= keyString && keyString < end) this.points.delete(keyString)
    this.versionstampedKeys = this.versionstampedKeys.filter((mutation) => {
      const [first, last] = versionstampedKeyRange(mutation)
      if (last <= begin || end <= first) return true
      if (begin <= first && last <= end) return false
      throw invalidArgumentError(
        "cannot clear a range that may contain a versionstamped key written in the same transaction"
      )
    })
    this.clears.push(range)
  }

  #add(mutation: Extract<Mutation, { readonly op: "add" }>): void {
    const { key, operand } = mutation
    const keyString = Bytes.toLatin1(key)
    const previous = this.points.get(keyString)
    if (previous === undefined) this.points.set(keyString, mutation)
    else if (previous.op === "versionstampedValue") {
      throw invalidArgumentError("cannot add to a versionstamped value in the transaction that wrote it")
    } else if (previous.op === "add") {
      this.points.set(keyString, { op: "add", key, operand: addBytes(previous.operand, operand) })
    } else {
      const value = addBytes(previous.op === "set" ? previous.value : undefined, operand)
      this.points.set(keyString, { op: "set", key, value })
    }
  }
}

const mutationSize = (mutation: PointMutation | VersionstampedKey): number => {
  if (mutation.op === "clear") return mutation.key.length
  const value = mutation.op === "add" ? mutation.operand : mutation.value
  return mutation.key.length + value.length
}

/**
 * Computes the read-write set of a request. Throws a `BackendError` if its operations cannot be combined in one commit.
 */
export const toReadWriteSet = (request: CommitRequest): ReadWriteSet => {
  const writes = new WriteSetBuilder()
  const partitions = new Set<Partition>()
  const readKeys: Array<string> = []
  const readRanges: Array<KeyRange> = []
  let size = 0
  for (const range of request.readConflicts) {
    partitions.add(partitionOfRange(range))
    size += range.begin.length
    if (range instanceof SingleKeyRange) readKeys.push(range.latin1)
    else {
      const [begin, end] = [Bytes.toLatin1(range.begin), Bytes.toLatin1(range.end)]
      if (end === `${begin}\0`) readKeys.push(begin)
      else if (begin < end) readRanges.push(range)
      size += end.length
    }
  }
  if (partitions.size > 1) throw multipleDirectoriesError()
  for (const mutation of request.mutations) writes.apply(mutation)
  const { clears, points, versionstampedKeys } = writes
  for (const range of clears) {
    partitions.add(partitionOfRange(range))
    size += range.begin.length + range.end.length
  }
  const recordWrite = (mutation: PointMutation | VersionstampedKey) => {
    partitions.add(partitionOf(mutation.key))
    size += mutationSize(mutation)
  }
  points.forEach(recordWrite)
  versionstampedKeys.forEach(recordWrite)
  if (partitions.size === 0) partitions.add("")
  return { clears, points, versionstampedKeys, readKeys, readRanges, partitions: [...partitions], bytes: size }
}
