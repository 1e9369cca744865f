/**
 * Requests that are committed together, divided into steps (see `schema.ts`), and the text of a step. Pure.
 *
 * 1. A request comes in a later step than those before it that write what it reads, or what it writes. Additions to one key
 *    may be in one step: their order does not matter.
 * 2. What a versionstamped key becomes is known to nobody else: only ranges that hold it can meet it.
 * 3. A step is plain when it writes no long key, and all operands of one key have one length. If all its requests are applied,
 *    their additions to a key are then one.
 */
import type { KeyRange } from "../../../Backend.ts"
import * as Bytes from "../../encoding/bytes.ts"
import { addBytes } from "../../encoding/counters.ts"
import type { SpeculativeRead } from "../shared/speculation.ts"
import * as Literals from "./literals.ts"
import { MAX_INDEXED_KEY_BYTES, type Partition } from "./partitions.ts"
import { type ReadWriteSet, versionstampedKeyRange } from "./writeSet.ts"

/** What a step needs to know of a request. */
export interface CommitInput {
  readonly rwSet: ReadWriteSet
  /** The version of its snapshot, or `undefined` when it relies on nothing. */
  readonly readVersion: bigint | undefined
  /** What it has guessed, and no read has checked. */
  readonly speculativeReads?: ReadonlyArray<SpeculativeRead> | undefined
}

interface WrittenRange {
  readonly begin: string
  readonly end: string
  readonly subBatch: number
}

const toWrittenRange = ({ begin, end }: KeyRange, subBatch: number): WrittenRange => ({
  begin: Bytes.toText(begin),
  end: Bytes.toText(end),
  subBatch
})

/** What the requests so far write, and in which step at the latest. */
class WriteTracker {
  readonly #sets = new Map<string, number>()
  readonly #adds = new Map<string, number>()
  readonly #ranges: Array<WrittenRange> = []

  /** The first step that a request may be in. */
  earliestSubBatch({ clears, points, readKeys, readRanges, versionstamped }: ReadWriteSet): number {
    let subBatch = 0
    const orderAfter = (other: number | undefined) => {
      if (other !== undefined && other >= subBatch) subBatch = other + 1
    }
    const visitKey = (keyString: string, isAdd: boolean) => {
      orderAfter(this.#sets.get(keyString))
      if (!isAdd) orderAfter(this.#adds.get(keyString))
      for (const range of this.#ranges) if (range.begin <= keyString && keyString < range.end) orderAfter(range.subBatch)
    }
    const range = (keyRange: KeyRange) => {
      const { begin, end } = toWrittenRange(keyRange, 0)
      for (const writtenRange of this.#ranges) if (writtenRange.begin < end && begin < writtenRange.end) orderAfter(writtenRange.subBatch)
      for (const [keyString, index] of this.#sets) if (begin <= keyString && keyString < end) orderAfter(index)
      for (const [keyString, index] of this.#adds) if (begin <= keyString && keyString < end) orderAfter(index)
    }
    for (const keyString of readKeys) visitKey(keyString, false)
    for (const [keyString, point] of points) visitKey(keyString, point.op === "add")
    for (const mutation of versionstamped) if (mutation.op === "versionstampedValue") visitKey(Bytes.toText(mutation.key), false)
    for (const keyRange of readRanges) range(keyRange)
    for (const keyRange of clears) range(keyRange)
    return subBatch
  }

  add({ clears, points, versionstamped }: ReadWriteSet, subBatch: number): void {
    for (const [keyString, point] of points) {
      if (point.op === "add") this.#adds.set(keyString, Math.max(subBatch, this.#adds.get(keyString) ?? 0))
      else this.#sets.set(keyString, subBatch)
    }
    for (const mutation of versionstamped) {
      if (mutation.op === "versionstampedValue") this.#sets.set(Bytes.toText(mutation.key), subBatch)
      else this.#ranges.push(toWrittenRange(versionstampedKeyRange(mutation), subBatch))
    }
    for (const range of clears) this.#ranges.push(toWrittenRange(range, subBatch))
  }
}

/** The steps of requests, in order. */
export const splitIntoSubBatches = <A extends CommitInput>(requests: ReadonlyArray<A>): ReadonlyArray<ReadonlyArray<A>> => {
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

/** What all steps of a text have in common. */
interface CommitTarget {
  /** The schema's name as it stands in SQL. */
  readonly schema: string
  readonly writerId: bigint
  readonly partitions: ReadonlyArray<Partition>
  /** The locks of the lanes, sorted: whoever takes several takes them in one order. */
  readonly lockIds: ReadonlyArray<bigint>
}

/** Things of the requests of a step, and for each the number of its request. */
const flattenByRequest = <A>(subBatch: ReadonlyArray<CommitInput>, select: (request: CommitInput) => Iterable<A>): readonly [string, Array<A>] => {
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

/** What the store's function takes of the requests of a step. */
export const requestArguments = (subBatch: ReadonlyArray<CommitInput>): ReadonlyArray<string> => {
  const { bigints, byteas, ints } = Literals
  const [readRequests, reads] = flattenByRequest(subBatch, ({ rwSet }) => rwSet.readKeys)
  const [rangeRequests, ranges] = flattenByRequest(subBatch, ({ rwSet }) => rwSet.readRanges)
  const [clearRequests, clears] = flattenByRequest(subBatch, ({ rwSet }) => rwSet.clears)
  const [writeRequests, writes] = flattenByRequest(
    subBatch,
    ({ rwSet }) => [...rwSet.points.values()].filter((mutation) => mutation.op !== "add")
  )
  const [addRequests, adds] = flattenByRequest(subBatch, ({ rwSet }) => [...rwSet.points.values()].filter((mutation) => mutation.op === "add"))
  const [stampRequests, stamped] = flattenByRequest(subBatch, ({ rwSet }) => rwSet.versionstamped)
  return [
    bigints(subBatch.map(({ readVersion }) => readVersion)),
    readRequests,
    byteas(reads.map(Bytes.fromText)),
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
  return [speculativeRequests, beginsLiteral(ranges), endsLiteral(ranges), Literals.byteas(items.map(({ value }) => value))]
}

/** Whether a step is plain (3), and then the keys that it adds to, each with the sum of its operands. */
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

/** The statement that commits a step. An array that is not there costs the server less than an empty one. */
export const commitSql = (target: CommitTarget, subBatch: ReadonlyArray<CommitInput>): string => {
  const args = [
    Literals.bigints(target.lockIds),
    Literals.byteas(target.partitions.map(Bytes.fromText)),
    `'${target.writerId}'`,
    ...requestArguments(subBatch),
    ...speculationArguments(subBatch),
    ...fastPathArguments(subBatch)
  ]
  return `SELECT ${target.schema}.commit(${args.map((arg) => arg === Literals.EMPTY ? "NULL" : arg).join(",")})`
}
