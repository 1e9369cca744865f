/**
 * Reduces a commit request to its read conflicts and the four kinds of write that the SQL function `commit` applies, in
 * this order: range clears, sets and clears of single keys, atomic adds, and versionstamped writes.
 */
import type { CommitRequest, KeyRange, Mutation } from "../../../Backend.ts"
import { BackendError, InvalidArgument } from "../../../BackendError.ts"
import * as Bytes from "../../encoding/bytes.ts"
import { addBytes } from "../../encoding/counters.ts"
import { type Partition, partitionOf, partitionOfRange } from "./partitions.ts"

export type PointMutation = Extract<Mutation, { readonly op: "set" | "clear" | "add" }>
export type VersionstampedMutation = Extract<Mutation, { readonly op: "versionstampedKey" | "versionstampedValue" }>

export interface ReadWriteSet {
  readonly clears: ReadonlyArray<KeyRange>
  /** Keyed by the key as a latin1 string. */
  readonly points: ReadonlyMap<string, PointMutation>
  readonly versionstamped: ReadonlyArray<VersionstampedMutation>
  readonly readKeys: ReadonlyArray<string>
  readonly readRanges: ReadonlyArray<KeyRange>
  /** The partitions that the request reads or writes. If it reads a partition, that partition is first. */
  readonly partitions: ReadonlyArray<Partition>
  /** Approximate size of the request as SQL text. */
  readonly estimatedSqlBytes: number
}

const throwInvalidArgument = (message: string): never => {
  throw new BackendError({ reason: new InvalidArgument({ message }) })
}

const VERSIONSTAMP_BYTES = 10

/** Returns the range of all keys that a versionstamped key can become. */
export const versionstampedKeyRange = (
  mutation: Extract<VersionstampedMutation, { readonly op: "versionstampedKey" }>
): KeyRange => {
  const begin = mutation.key.slice().fill(0, mutation.position, mutation.position + VERSIONSTAMP_BYTES)
  return {
    begin,
    end: Bytes.keyAfter(mutation.key.slice().fill(0xff, mutation.position, mutation.position + VERSIONSTAMP_BYTES))
  }
}

class WriteSetBuilder {
  readonly clears: Array<KeyRange> = []
  readonly points = new Map<string, PointMutation>()
  versionstamped: Array<VersionstampedMutation> = []

  apply(mutation: Mutation): void {
    switch (mutation.op) {
      case "clearRange":
        return this.#clearRange(mutation)
      case "versionstampedKey":
        this.versionstamped.push(mutation)
        return
      case "versionstampedValue":
        this.points.delete(Bytes.toLatin1(mutation.key))
        this.#removeVersionstampedValue(Bytes.toLatin1(mutation.key))
        this.versionstamped.push(mutation)
        return
      case "add":
        return this.#add(mutation.key, mutation.operand)
      default: {
        const keyString = Bytes.toLatin1(mutation.key)
        this.#removeVersionstampedValue(keyString)
        this.points.set(keyString, mutation)
      }
    }
  }

  #removeVersionstampedValue(keyString: string): void {
    if (this.versionstamped.length === 0) return
    this.versionstamped = this.versionstamped.filter((mutation) =>
      mutation.op === "versionstampedKey" || Bytes.toLatin1(mutation.key) !== keyString
    )
  }

  #clearRange(range: KeyRange): void {
    const begin = Bytes.toLatin1(range.begin)
    const end = Bytes.toLatin1(range.end)
    for (const keyString of this.points.keys()) if (begin <= keyString && keyString < end) this.points.delete(keyString)
    this.versionstamped = this.versionstamped.filter((mutation) => {
      const keys = mutation.op === "versionstampedKey"
        ? versionstampedKeyRange(mutation)
        : Bytes.singleKeyRange(mutation.key)
      const [first, last] = [Bytes.toLatin1(keys.begin), Bytes.toLatin1(keys.end)]
      if (last <= begin || end <= first) return true
      if (begin <= first && last <= end) return false
      return throwInvalidArgument(
        "cannot clear a range that may contain a versionstamped key written in the same transaction"
      )
    })
    this.clears.push({ begin: range.begin, end: range.end })
  }

  #add(key: Uint8Array, operand: Uint8Array): void {
    const keyString = Bytes.toLatin1(key)
    if (
      this.versionstamped.some((mutation) =>
        mutation.op === "versionstampedValue" && Bytes.toLatin1(mutation.key) === keyString
      )
    ) {
      return throwInvalidArgument("cannot add to a versionstamped value in the transaction that wrote it")
    }
    const previous = this.points.get(keyString)
    if (previous?.op === "add") {
      this.points.set(keyString, { op: "add", key, operand: addBytes(previous.operand, operand) })
    } else if (previous !== undefined) {
      this.points.set(keyString, {
        op: "set",
        key,
        value: addBytes(previous.op === "set" ? previous.value : undefined, operand)
      })
    } else this.points.set(keyString, { op: "add", key, operand })
  }
}

const mutationSize = (mutation: PointMutation | VersionstampedMutation): number =>
  mutation.key.length +
  ("value" in mutation ? mutation.value.length : "operand" in mutation ? mutation.operand.length : 0)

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
    const isKey = range instanceof Bytes.SingleKeyRange ||
      Bytes.toLatin1(range.end) === `${Bytes.toLatin1(range.begin)}\0`
    if (isKey) readKeys.push(Bytes.toLatin1(range.begin))
    else readRanges.push(range)
    size += range.begin.length + (isKey ? 0 : range.end.length)
  }
  if (partitions.size > 1) {
    return throwInvalidArgument(
      "the transaction reads keys from several directories. Use one transaction per directory"
    )
  }
  for (const mutation of request.mutations) writes.apply(mutation)
  const { clears, points, versionstamped } = writes
  for (const range of clears) {
    partitions.add(partitionOfRange(range))
    size += range.begin.length + range.end.length
  }
  const recordWrite = (mutation: PointMutation | VersionstampedMutation) => {
    partitions.add(partitionOf(mutation.key))
    size += mutationSize(mutation)
  }
  points.forEach(recordWrite)
  versionstamped.forEach(recordWrite)
  return {
    clears,
    points,
    versionstamped,
    readKeys,
    readRanges,
    partitions: [...partitions],
    estimatedSqlBytes: 2 * size
  }
}
