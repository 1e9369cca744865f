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
import type { Guess } from "../shared/speculation.ts"
import * as Literals from "./literals.ts"
import { KEY_BYTES, type Lane } from "./partitions.ts"
import { type Effects, rangeOf } from "./writeSet.ts"

/** What a step needs to know of a request. */
export interface Asked {
  readonly effects: Effects
  /** The version of its snapshot, or `undefined` when it relies on nothing. */
  readonly readVersion: bigint | undefined
  /** What it has guessed, and no read has checked. */
  readonly guesses?: ReadonlyArray<Guess> | undefined
}

interface TextRange {
  readonly begin: string
  readonly end: string
  readonly step: number
}

const textRange = ({ begin, end }: KeyRange, step: number): TextRange => ({
  begin: Bytes.toText(begin),
  end: Bytes.toText(end),
  step
})

/** What the requests so far write, and in which step at the latest. */
class Written {
  readonly #sets = new Map<string, number>()
  readonly #adds = new Map<string, number>()
  readonly #ranges: Array<TextRange> = []

  /** The first step that a request may be in. */
  after({ clears, points, readKeys, readRanges, stamped }: Effects): number {
    let step = 0
    const behind = (other: number | undefined) => {
      if (other !== undefined && other >= step) step = other + 1
    }
    const key = (text: string, isAdd: boolean) => {
      behind(this.#sets.get(text))
      if (!isAdd) behind(this.#adds.get(text))
      for (const range of this.#ranges) if (range.begin <= text && text < range.end) behind(range.step)
    }
    const range = (asked: KeyRange) => {
      const { begin, end } = textRange(asked, 0)
      for (const written of this.#ranges) if (written.begin < end && begin < written.end) behind(written.step)
      for (const [text, at] of this.#sets) if (begin <= text && text < end) behind(at)
      for (const [text, at] of this.#adds) if (begin <= text && text < end) behind(at)
    }
    for (const text of readKeys) key(text, false)
    for (const [text, point] of points) key(text, point.op === "add")
    for (const one of stamped) if (one.op === "versionstampedValue") key(Bytes.toText(one.key), false)
    for (const asked of readRanges) range(asked)
    for (const asked of clears) range(asked)
    return step
  }

  add({ clears, points, stamped }: Effects, step: number): void {
    for (const [text, point] of points) {
      if (point.op === "add") this.#adds.set(text, Math.max(step, this.#adds.get(text) ?? 0))
      else this.#sets.set(text, step)
    }
    for (const one of stamped) {
      if (one.op === "versionstampedValue") this.#sets.set(Bytes.toText(one.key), step)
      else this.#ranges.push(textRange(rangeOf(one), step))
    }
    for (const range of clears) this.#ranges.push(textRange(range, step))
  }
}

/** The steps of requests, in order. */
export const stepsOf = <A extends Asked>(requests: ReadonlyArray<A>): ReadonlyArray<ReadonlyArray<A>> => {
  if (requests.length === 1) return [requests]
  const written = new Written()
  const steps: Array<Array<A>> = []
  for (const request of requests) {
    const step = Math.min(written.after(request.effects), steps.length)
    if (step === steps.length) steps.push([request])
    else steps[step]!.push(request)
    written.add(request.effects, step)
  }
  return steps
}

/** What all steps of a text have in common. */
interface Place {
  /** The schema's name as it stands in SQL. */
  readonly schema: string
  readonly origin: bigint
  readonly lanes: ReadonlyArray<Lane>
  /** The locks of the lanes, sorted: whoever takes several takes them in one order. */
  readonly locks: ReadonlyArray<bigint>
}

/** Things of the requests of a step, and for each the number of its request. */
const numbered = <A>(step: ReadonlyArray<Asked>, of: (asked: Asked) => Iterable<A>): readonly [string, Array<A>] => {
  const numbers: Array<number> = []
  const all: Array<A> = []
  step.forEach((asked, at) => {
    for (const one of of(asked)) {
      numbers.push(at + 1)
      all.push(one)
    }
  })
  return [Literals.ints(numbers), all]
}

const keysOf = (all: ReadonlyArray<{ readonly key: Uint8Array }>) => Literals.byteas(all.map(({ key }) => key))
const beginsOf = (all: ReadonlyArray<KeyRange>) => Literals.byteas(all.map(({ begin }) => begin))
const endsOf = (all: ReadonlyArray<KeyRange>) => Literals.byteas(all.map(({ end }) => end))

/** What the store's function takes of the requests of a step. */
export const requestArguments = (step: ReadonlyArray<Asked>): ReadonlyArray<string> => {
  const { bigints, byteas, ints } = Literals
  const [readOf, reads] = numbered(step, ({ effects }) => effects.readKeys)
  const [rangeNumbers, ranges] = numbered(step, ({ effects }) => effects.readRanges)
  const [clearOf, clears] = numbered(step, ({ effects }) => effects.clears)
  const [writeOf, writes] = numbered(
    step,
    ({ effects }) => [...effects.points.values()].filter((one) => one.op !== "add")
  )
  const [addOf, adds] = numbered(step, ({ effects }) => [...effects.points.values()].filter((one) => one.op === "add"))
  const [stampOf, stamped] = numbered(step, ({ effects }) => effects.stamped)
  return [
    bigints(step.map(({ readVersion }) => readVersion)),
    readOf,
    byteas(reads.map(Bytes.fromText)),
    rangeNumbers,
    beginsOf(ranges),
    endsOf(ranges),
    clearOf,
    beginsOf(clears),
    endsOf(clears),
    writeOf,
    keysOf(writes),
    byteas(writes.map((one) => one.op === "set" ? one.value : undefined)),
    addOf,
    keysOf(adds),
    byteas(adds.map(({ operand }) => operand)),
    stampOf,
    keysOf(stamped),
    byteas(stamped.map(({ value }) => value)),
    ints(stamped.map(({ op, position }) => op === "versionstampedKey" ? position : -1)),
    ints(stamped.map(({ op, position }) => op === "versionstampedValue" ? position : -1))
  ]
}

const guessArguments = (step: ReadonlyArray<Asked>): ReadonlyArray<string> => {
  const [guessOf, all] = numbered(step, ({ guesses }) => guesses ?? [])
  const ranges = all.map(({ range }) => range)
  return [guessOf, beginsOf(ranges), endsOf(ranges), Literals.byteas(all.map(({ value }) => value))]
}

/** Whether a step is plain (3), and then the keys that it adds to, each with the sum of its operands. */
const plainArguments = (step: ReadonlyArray<Asked>): ReadonlyArray<string> => {
  const other = ["false", Literals.EMPTY, Literals.EMPTY]
  const sums = new Map<string, { readonly key: Uint8Array; readonly sum: Uint8Array }>()
  for (const { effects } of step) {
    if (effects.stamped.some(({ key }) => key.length > KEY_BYTES)) return other
    for (const [text, point] of effects.points) {
      if (text.length > KEY_BYTES) return other
      if (point.op !== "add") continue
      const before = sums.get(text)?.sum
      if (before !== undefined && before.length !== point.operand.length) return other
      sums.set(text, { key: point.key, sum: addBytes(before, point.operand) })
    }
  }
  const all = [...sums.values()]
  return ["true", keysOf(all), Literals.byteas(all.map(({ sum }) => sum))]
}

/** The statement that commits a step. An array that is not there costs the server less than an empty one. */
export const stepText = (place: Place, step: ReadonlyArray<Asked>): string => {
  const args = [
    Literals.bigints(place.locks),
    Literals.byteas(place.lanes.map(Bytes.fromText)),
    `'${place.origin}'`,
    ...requestArguments(step),
    ...guessArguments(step),
    ...plainArguments(step)
  ]
  return `SELECT ${place.schema}.commit(${args.map((one) => one === Literals.EMPTY ? "NULL" : one).join(",")})`
}
