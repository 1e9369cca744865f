/**
 * Splits the requests of a group commit into sub-batches (see `schema.ts`) and builds the SQL that commits each
 * sub-batch. All functions here are pure.
 *
 * 1. If an earlier request writes a key that a later request reads or writes, the later request goes into a later
 *    sub-batch. Atomic adds to the same key may share a sub-batch, because they commute.
 * 2. No other request can know the final value of a versionstamped key, so only a range that contains the key can
 *    conflict with it.
 * 3. The SQL function `commit` has a fast path, which applies the atomic adds to each key as a single sum if no request
 *    of the sub-batch is rejected. A sub-batch qualifies if it writes no key longer than `MAX_INDEXED_KEY_BYTES` and,
 *    for each key, all add operands have the same length.
 */
import type { KeyRange } from "../../../Backend.ts"
import * as Bytes from "../../encoding/bytes.ts"
import { addBytes } from "../../encoding/counters.ts"
import type { SpeculativeRead } from "../shared/speculation.ts"
import * as Literals from "./literals.ts"
import { MAX_INDEXED_KEY_BYTES, type Partition } from "./partitions.ts"
import { type ReadWriteSet, versionstampedKeyRange } from "./writeSet.ts"

/** One commit request, in the form that the SQL function `commit` needs. */
export interface CommitInput {
  readonly rwSet: ReadWriteSet
  /** Version of the request's snapshot, or `undefined` if the request has no read conflicts. */
  readonly readVersion: bigint | undefined
  /** Speculative reads that have not been validated yet. */
  readonly speculativeReads?: ReadonlyArray<SpeculativeRead> | undefined
}

interface WrittenRange {
  readonly begin: string
  readonly end: string
  readonly subBatch: number
}

const toWrittenRange = ({ begin, end }: KeyRange, subBatch: number): WrittenRange => ({
  begin: Bytes.toLatin1(begin),
  end: Bytes.toLatin1(end),
  subBatch
})

/** Tracks the keys and ranges that earlier requests write, and the last sub-batch that writes each of them. */
class WriteTracker {
  readonly #sets = new Map<string, number>()
  readonly #adds = new Map<string, number>()
  readonly #ranges: Array<WrittenRange> = []

  /** Returns the index of the first sub-batch that a request may join (invariant 1). */
  earliestSubBatch({ clears, points, readKeys, readRanges, versionstamped }: ReadWriteSet): number {
    let subBatch = 0
    const orderAfter = (other: number | undefined) => {
      if (other !== undefined && other >= subBatch) subBatch = other + 1
    }
    const visitKey = (keyString: string, isAdd: boolean) => {
      orderAfter(this.#sets.get(keyString))
      if (!isAdd) orderAfter(this.#adds.get(keyString))
      for (const range of this.#ranges) {
        if (range.begin <= keyString && keyString < range.end) orderAfter(range.subBatch)
      }
    }
    const visitRange = (keyRange: KeyRange) => {
      const { begin, end } = toWrittenRange(keyRange, 0)
      for (const writtenRange of this.#ranges) {
        if (writtenRange.begin < end && begin < writtenRange.end) orderAfter(writtenRange.subBatch)
      }
      for (const [keyString, index] of this.#sets) if (begin <= keyString && keyString < end) orderAfter(index)
      for (const [keyString, index] of this.#adds) if (begin <= keyString && keyString < end) orderAfter(index)
    }
    for (const keyString of readKeys) visitKey(keyString, false)
    for (const [keyString, point] of points) visitKey(keyString, point.op === "add")
    for (const mutation of versionstamped) {
      if (mutation.op === "versionstampedValue") visitKey(Bytes.toLatin1(mutation.key), false)
    }
    for (const keyRange of readRanges) visitRange(keyRange)
    for (const keyRange of clears) visitRange(keyRange)
    return subBatch
  }

  add({ clears, points, versionstamped }: ReadWriteSet, subBatch: number): void {
    for (const [keyString, point] of points) {
      if (point.op === "add") this.#adds.set(keyString, Math.max(subBatch, this.#adds.get(keyString) ?? 0))
      else this.#sets.set(keyString, subBatch)
    }
    for (const mutation of versionstamped) {
      if (mutation.op === "versionstampedValue") this.#sets.set(Bytes.toLatin1(mutation.key), subBatch)
      else this.#ranges.push(toWrittenRange(versionstampedKeyRange(mutation), subBatch))
    }
    for (const range of clears) this.#ranges.push(toWrittenRange(range, subBatch))
  }
}

/** Splits requests into sub-batches, in commit order. */
export const splitIntoSubBatches = <A extends CommitInput>(
  requests: ReadonlyArray<A>
): ReadonlyArray<ReadonlyArray<A>> => {
  if (requests.length === 1) return [requests]
  const tracker = new WriteTracker()
  const subBatches: Array<Array<A>> = []
  for (const request of requests) {
    const subBatch = Math.min(tracker.earliestSubBatch(request.rwSet), subBatches.length)
    if (subBatch === subBatches.length) subBatches.push([request])
    else subBatches[subBatch]!.push(request)
    tracker.add(request.rwSet, subBatch)
  }
  return subBatches
}

/** The arguments that all sub-batches of a group share. */
interface CommitTarget {
  /** Schema name, quoted as a SQL identifier. */
  readonly schema: string
  readonly writerId: bigint
  readonly partitions: ReadonlyArray<Partition>
  /** Advisory lock ids of the partitions. They are sorted so that all commits acquire them in the same order. */
  readonly lockIds: ReadonlyArray<bigint>
}

/**
 * Concatenates the selected items of all requests. Returns a SQL array with the 1-based request number of each item,
 * and the items.
 */
const flattenByRequest = <A>(
  subBatch: ReadonlyArray<CommitInput>,
  select: (request: CommitInput) => Iterable<A>
): readonly [string, Array<A>] => {
  const requestNumbers: Array<number> = []
  const items: Array<A> = []
  subBatch.forEach((request, index) => {
    for (const item of select(request)) {
      requestNumbers.push(index + 1)
      items.push(item)
    }
  })
  return [Literals.ints(requestNumbers), items]
}

const keysLiteral = (items: ReadonlyArray<{ readonly key: Uint8Array }>) => Literals.byteas(items.map(({ key }) => key))
const beginsLiteral = (items: ReadonlyArray<KeyRange>) => Literals.byteas(items.map(({ begin }) => begin))
const endsLiteral = (items: ReadonlyArray<KeyRange>) => Literals.byteas(items.map(({ end }) => end))

/** Builds the arguments of `commit` that describe the reads and writes of a sub-batch. */
export const requestArguments = (subBatch: ReadonlyArray<CommitInput>): ReadonlyArray<string> => {
  const { bigints, byteas, ints } = Literals
  const [readRequests, reads] = flattenByRequest(subBatch, ({ rwSet }) => rwSet.readKeys)
  const [rangeRequests, ranges] = flattenByRequest(subBatch, ({ rwSet }) => rwSet.readRanges)
  const [clearRequests, clears] = flattenByRequest(subBatch, ({ rwSet }) => rwSet.clears)
  const [writeRequests, writes] = flattenByRequest(
    subBatch,
    ({ rwSet }) => [...rwSet.points.values()].filter((mutation) => mutation.op !== "add")
  )
  const [addRequests, adds] = flattenByRequest(
    subBatch,
    ({ rwSet }) => [...rwSet.points.values()].filter((mutation) => mutation.op === "add")
  )
  const [stampRequests, stamped] = flattenByRequest(subBatch, ({ rwSet }) => rwSet.versionstamped)
  return [
    bigints(subBatch.map(({ readVersion }) => readVersion)),
    readRequests,
    byteas(reads.map(Bytes.fromLatin1)),
    rangeRequests,
    beginsLiteral(ranges),
    endsLiteral(ranges),
    clearRequests,
    beginsLiteral(clears),
    endsLiteral(clears),
    writeRequests,
    keysLiteral(writes),
    byteas(writes.map((mutation) => mutation.op === "set" ? mutation.value : undefined)),
    addRequests,
    keysLiteral(adds),
    byteas(adds.map(({ operand }) => operand)),
    stampRequests,
    keysLiteral(stamped),
    byteas(stamped.map(({ value }) => value)),
    ints(stamped.map(({ op, position }) => op === "versionstampedKey" ? position : -1)),
    ints(stamped.map(({ op, position }) => op === "versionstampedValue" ? position : -1))
  ]
}

const speculationArguments = (subBatch: ReadonlyArray<CommitInput>): ReadonlyArray<string> => {
  const [speculativeRequests, items] = flattenByRequest(subBatch, ({ speculativeReads }) => speculativeReads ?? [])
  const ranges = items.map(({ range }) => range)
  return [
    speculativeRequests,
    beginsLiteral(ranges),
    endsLiteral(ranges),
    Literals.byteas(items.map(({ value }) => value))
  ]
}

/**
 * Builds the fast-path arguments of `commit`: whether the sub-batch qualifies (invariant 3) and, if it does, the keys
 * that it adds to and the sum of the operands for each key.
 */
const fastPathArguments = (subBatch: ReadonlyArray<CommitInput>): ReadonlyArray<string> => {
  const noFastPath = ["false", Literals.EMPTY, Literals.EMPTY]
  const sums = new Map<string, { readonly key: Uint8Array; readonly sum: Uint8Array }>()
  for (const { rwSet } of subBatch) {
    if (rwSet.versionstamped.some(({ key }) => key.length > MAX_INDEXED_KEY_BYTES)) return noFastPath
    for (const [keyString, point] of rwSet.points) {
      if (keyString.length > MAX_INDEXED_KEY_BYTES) return noFastPath
      if (point.op !== "add") continue
      const previousSum = sums.get(keyString)?.sum
      if (previousSum !== undefined && previousSum.length !== point.operand.length) return noFastPath
      sums.set(keyString, { key: point.key, sum: addBytes(previousSum, point.operand) })
    }
  }
  const items = [...sums.values()]
  return ["true", keysLiteral(items), Literals.byteas(items.map(({ sum }) => sum))]
}

/** Builds the statement that commits a sub-batch. Empty arrays are sent as NULL, which is cheaper for PostgreSQL. */
export const commitSql = (target: CommitTarget, subBatch: ReadonlyArray<CommitInput>): string => {
  const args = [
    Literals.bigints(target.lockIds),
    Literals.byteas(target.partitions.map(Bytes.fromLatin1)),
    `'${target.writerId}'`,
    ...requestArguments(subBatch),
    ...speculationArguments(subBatch),
    ...fastPathArguments(subBatch)
  ]
  return `SELECT ${target.schema}.commit(${args.map((arg) => arg === Literals.EMPTY ? "NULL" : arg).join(",")})`
}
