/**
 * Saves the round trips of a scan that lists the _children_ of a prefix, such as the job types of a tenant. Each child has any
 * number of keys, so the scan reads one key, skips the rest of that child, and only then knows where to read next. On a remote
 * store, 100 children would take 100 round trips.
 *
 * This module reads the same keys in a few rounds, and the scan then finds them in the attempt's cache. A round reads the
 * first and the last key of each unread range, and splits what lies between the two. Only the scan decides what is listed, so
 * a key that is not read here just costs it a round trip.
 */
import * as Effect from "effect/Effect"
import * as Tuple from "../../../Tuple.ts"
import * as Bytes from "../../base/encoding/bytes.ts"
import { keyAfter } from "../../base/encoding/singleKey.ts"
import * as Ranges from "../../base/encoding/tuple/ranges.ts"
import { unpackLeading } from "../../base/encoding/tuple/reader.ts"
import { allReads } from "../../base/runtime/eager.ts"
import type { Attempt } from "../transaction/attempt/attempt.ts"

/** The number of parts into which a round splits a range. More parts save rounds, but more of them are empty. */
const PARTS = 4

/** The reading ahead ends after this many ranges for each wanted child, or this many bytes, which the cache can keep. */
const MAX_RANGES_PER_CHILD = 8
const MAX_BYTES = 4_000_000

export interface ReadAhead {
  readonly range: Tuple.KeyRange
  /** The number of children that the scan lists. */
  readonly limit: number
  /** Returns the packed child to which a key belongs, or `undefined` if the key is damaged. */
  readonly childOf: (key: Uint8Array) => Uint8Array | undefined
  /** The packed children that are expected, in their order. If there are no others, one round is enough. */
  readonly expected?: ReadonlyArray<Uint8Array> | undefined
}

/** Returns the `childOf` of the children that consist of `count` elements after `prefix`. */
export const childAfter = (prefix: Uint8Array, count: number): ReadAhead["childOf"] => (key) => {
  const found = unpackLeading(key, prefix.length, count)
  return found && key.subarray(0, found.offset)
}

/** A child that has been found, or a range that has not been read. */
type Part = "child" | Tuple.KeyRange

/** Whether it saves time to read something before it is needed. A read from the end could meet a key that only the commit completes. */
export const canReadAhead = (tx: Attempt): boolean =>
  tx.keyspace.backend.isRemote === true && !tx.hasWrites && !tx.isLookAhead

/** Cuts a range at those of the ascending keys that lie inside it. An empty range has no parts. */
const cut = ({ begin, end }: Tuple.KeyRange, keys: ReadonlyArray<Uint8Array>): ReadonlyArray<Tuple.KeyRange> => {
  const inner = keys.filter((key) => Tuple.compareBytes(begin, key) < 0 && Tuple.compareBytes(key, end) < 0)
  const ranges = [begin, ...inner].map((from, index) => ({ begin: from, end: inner[index] ?? end }))
  return ranges.filter((range) => Tuple.compareBytes(range.begin, range.end) < 0)
}

/** Returns keys between two others, which are evenly spaced in the first byte in which those differ. */
const keysBetween = (low: Uint8Array, high: Uint8Array): ReadonlyArray<Uint8Array> => {
  const index = high.findIndex((byte, at) => byte !== low[at])
  const [from, to] = [low[index] ?? 0, high[index]!]
  const bytes = Array.from({ length: PARTS - 1 }, (_, part) => Math.ceil(from + (to - from) * (part + 1) / PARTS))
  return bytes.map((byte) => Bytes.concat(high.subarray(0, index), Uint8Array.of(byte)))
}

/** Returns the number of the first parts that can hold the first `limit` children. */
const countWanted = (parts: ReadonlyArray<Part>, limit: number): number => {
  let children = 0
  return parts.findIndex((part) => part === "child" && ++children === limit) + 1 || parts.length
}

export const readAhead = Effect.fnUntraced(function*(
  tx: Attempt,
  { childOf, expected = [], limit, range }: ReadAhead
): Effect.fn.Return<void> {
  if (limit <= 2 || !canReadAhead(tx)) return
  const readChild = ({ begin, end }: Tuple.KeyRange, reverse: boolean) =>
    Effect.map(tx.getRange(begin, end, { limit: 1, reverse, snapshot: true }), ([row]) => {
      const child = row && childOf(row.key)
      return row && { begin: child ?? row.key, end: child ? Ranges.endOf(child) : keyAfter(row.key) }
    })
  const readFirst = (unread: Tuple.KeyRange): Effect.Effect<ReadonlyArray<Part>> =>
    Effect.map(readChild(unread, false), (first) => first ? ["child", ...cut({ ...unread, begin: first.end }, [])] : [])
  const readBothEnds = (unread: Tuple.KeyRange): Effect.Effect<ReadonlyArray<Part>> =>
    Effect.map(allReads([readChild(unread, false), readChild(unread, true)]), ([first, last]) => {
      if (first === undefined || last === undefined) return []
      // The last child stays unread, because the scan needs its first key.
      return [
        "child",
        ...cut({ begin: first.end, end: last.end }, [...keysBetween(first.begin, last.begin), last.begin])
      ]
    })

  const maxBytes = tx.reads.fetchedBytes + tx.pageSize(MAX_BYTES)
  let rangesLeft = MAX_RANGES_PER_CHILD * limit
  let parts: ReadonlyArray<Part> = cut(range, expected.map((child) => Ranges.endOf(child)))
  for (let read = expected.length > 0 ? readFirst : readBothEnds;; read = readBothEnds) {
    const ranges = parts.filter((part) => part !== "child").length
    rangesLeft -= ranges
    if (ranges === 0 || rangesLeft < 0 || tx.reads.fetchedBytes > maxBytes) return
    parts = (yield* allReads(parts.map((part) => part === "child" ? Effect.succeed([part]) : read(part)))).flat()
    parts = parts.slice(0, countWanted(parts, limit))
  }
})
