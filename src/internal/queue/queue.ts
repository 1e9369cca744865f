/**
 * The operations of a queue on the keys where it lies. `DgenQueue` is what users see of it.
 *
 * 1. An item is its message with a header: how often handling it has failed, and, where a consumer could not read it, since
 *    when. A change of it rewrites the first piece alone, so that the item keeps its place.
 * 2. Pushes touch no key that a consumer reads for conflict; counters change by atomic additions.
 * 3. Items are cleared key by key: clearing their range would drop what the same transaction pushes (rule R4).
 */
import * as Effect from "effect/Effect"
import type { Transaction } from "../../Transaction.ts"
import * as Tuple from "../../Tuple.ts"
import * as Bytes from "../encoding/bytes.ts"
import * as Counters from "../encoding/counters.ts"
import { lengthOf } from "../encoding/tuple/element.ts"
import { allReads } from "../runtime/eager.ts"
import { isTime } from "../tenant/limits.ts"
import type { Attempt } from "../transaction/attempt.ts"
import * as Chunks from "./chunks.ts"
import type { QueueKeys } from "./layout.ts"

/** The attempts; the highest bit says that the time of the first meeting follows. */
const HEADER_BYTES = 4

const FIRST_SEEN_FLAG = 0x8000_0000

const MAX_ATTEMPTS = FIRST_SEEN_FLAG - 1

const EXTENDED_HEADER_BYTES = HEADER_BYTES + 8

/** An item of a queue. */
export interface Item extends Chunks.ChunkedValue {
  /** How often handling it has failed. */
  readonly attempts: number
  /** When a consumer that cannot read it first met it, if that has happened. */
  readonly firstSeenMillis: number | undefined
  /** The message without its header. */
  readonly message: Uint8Array
}

interface Header {
  readonly attempts: number
  readonly firstSeenMillis: number | undefined
  readonly bytes: number
}

/** The header of bytes; those that nobody pushed have no room for one. */
const decodeHeader = (bytes: Uint8Array): Header => {
  if (bytes.length < HEADER_BYTES) return { attempts: 0, firstSeenMillis: undefined, bytes: 0 }
  const first = Bytes.readUint32(bytes, 0)
  if (first < FIRST_SEEN_FLAG) return { attempts: first, firstSeenMillis: undefined, bytes: HEADER_BYTES }
  if (bytes.length < EXTENDED_HEADER_BYTES) return { attempts: 0, firstSeenMillis: undefined, bytes: 0 }
  const millis = new DataView(bytes.buffer, bytes.byteOffset).getFloat64(HEADER_BYTES)
  return { attempts: first - FIRST_SEEN_FLAG, firstSeenMillis: isTime(millis) ? millis : undefined, bytes: EXTENDED_HEADER_BYTES }
}

const withHeader = (message: Uint8Array, attempts: number, firstSeenMillis: number | undefined): Uint8Array => {
  const length = firstSeenMillis === undefined ? HEADER_BYTES : EXTENDED_HEADER_BYTES
  const bytes = Bytes.reserve(length + lengthOf(message))
  const cappedAttempts = Math.min(MAX_ATTEMPTS, attempts)
  Bytes.writeUint32(bytes, 0, firstSeenMillis === undefined ? cappedAttempts : cappedAttempts + FIRST_SEEN_FLAG)
  if (firstSeenMillis !== undefined) new DataView(bytes.buffer, bytes.byteOffset).setFloat64(HEADER_BYTES, firstSeenMillis)
  bytes.set(message, length)
  return bytes
}

const toItem = (value: Chunks.ChunkedValue): Item => {
  const { attempts, bytes, firstSeenMillis } = decodeHeader(value.bytes)
  return {
    stamp: value.stamp,
    keys: value.keys,
    bytes: value.bytes,
    attempts,
    firstSeenMillis,
    message: Bytes.part(value.bytes, bytes)
  }
}

/** The message of an item's bytes. */
export const stripHeader = (bytes: Uint8Array): Uint8Array => Bytes.part(bytes, decodeHeader(bytes).bytes)

/** Adds a message at the end, with the attempts that it has behind it. */
export const push = (tx: Attempt, keys: QueueKeys, message: Uint8Array, attempts = 0): void => {
  Chunks.append(tx, keys.items, withHeader(message, attempts, undefined))
  tx.add(keys.push, Counters.PLUS_ONE)
}

/** The first items, at most `limit`, from a key on if it is given, by snapshot. */
export const peek = (
  tx: Attempt,
  keys: QueueKeys,
  limit: number,
  first?: Uint8Array
): Effect.Effect<ReadonlyArray<Item>> =>
  Effect.mapEager(peekChunked(tx, keys.items, limit, first, keys.allItems), (values) => values.map(toItem))

/** The first byte strings under a prefix, from a key on if it is given. */
export const peekChunked = (
  tx: Attempt,
  prefix: Uint8Array,
  limit: number,
  first: Uint8Array | undefined,
  { begin, end } = Tuple.range([], prefix)
): Effect.Effect<ReadonlyArray<Chunks.ChunkedValue>> => {
  const from = first ?? begin
  const scan = (rowLimit: number): Effect.Effect<ReadonlyArray<Chunks.ChunkedValue>> =>
    Effect.flatMapEager(tx.getRange(from, end, { limit: rowLimit, snapshot: true }), (rows) => {
      const isEnd = rows.length < rowLimit
      const items = Chunks.assemble(prefix, rows, limit, isEnd)
      // a long item can need more rows than were asked for: ask again, for twice as many
      return items.length >= Math.min(limit, 1) || isEnd ? Effect.succeed(items) : scan(rowLimit * 2)
    })
  return scan(limit)
}

/** Takes items that a `peek` of the same transaction showed: each key is a read conflict, so nobody else takes it. */
export const take = (tx: Attempt, keys: QueueKeys, items: ReadonlyArray<Item>): void => {
  if (items.length === 0) return
  for (const item of items) clearChunked(tx, item)
  tx.add(keys.pop, Counters.amountBytes(items.length))
}

/** Clears a byte string that was read by snapshot, if nobody else did. */
export const clearChunked = (tx: Attempt, value: Chunks.ChunkedValue): void => {
  for (const key of value.keys) {
    tx.addReadConflict(Bytes.single(key))
    tx.clear(key)
  }
}

/** How many messages wait or are kept beside the queue: the difference of two counters, and those, by snapshot. */
export const length = (tx: Attempt, keys: QueueKeys): Effect.Effect<number> =>
  Effect.map(
    allReads([
      tx.get(keys.push, true),
      tx.get(keys.pop, true),
      keys.countDetached?.(tx) ?? Effect.succeed(0)
    ]),
    ([pushed, popped, detached]) => Number(Counters.readBigint(pushed) - Counters.readBigint(popped)) + detached
  )

/**
 * Deletes the counters of a queue that is empty. A concurrent push conflicts only if the queue is empty, so a stream of
 * pushes cannot starve the transaction.
 */
export const clearCountersIfEmpty = (tx: Attempt, keys: QueueKeys): Effect.Effect<void> =>
  Effect.map(allReads([tx.get(keys.push, true), tx.get(keys.pop)]), ([pushed, popped]) => {
    if (pushed === undefined || Counters.readBigint(pushed) !== Counters.readBigint(popped)) return
    tx.addReadConflict(Bytes.single(keys.push))
    tx.clear(keys.push)
    tx.clear(keys.pop)
  })

/** A counter, by snapshot. */
export const count = (tx: Attempt, key: Uint8Array): Effect.Effect<number> =>
  Effect.map(tx.get(key, true), Counters.read)

/**
 * Counts one more failure of an item, if the store still has the item as it was seen (rule R12). Succeeds with whether
 * it did.
 */
export const recordFailedAttempt = (tx: Attempt, item: Item): Effect.Effect<boolean> =>
  rewriteHeader(tx, item, item.attempts + 1, item.firstSeenMillis)

/** Writes into an item that a consumer which cannot read it has met it now, if the store still has it as it was seen. */
export const recordFirstSeen = (tx: Attempt, item: Item): Effect.Effect<boolean> => rewriteHeader(tx, item, item.attempts, tx.timeMillis)

/** Gives an item another header, if the store still has it as it was seen. Succeeds with whether it has. */
const rewriteHeader = (
  tx: Attempt,
  item: Item,
  attempts: number,
  firstSeenMillis: number | undefined
): Effect.Effect<boolean> => {
  const key = item.keys[0]!
  return Effect.map(tx.get(key), (value) => {
    const expected = item.keys.length === 1 ? item.bytes.length : undefined
    if (value === undefined || (expected !== undefined && value.length !== expected)) return false
    const stored = decodeHeader(value)
    if (stored.attempts !== item.attempts || stored.firstSeenMillis !== item.firstSeenMillis) return false
    tx.set(key, withHeader(stored.bytes === 0 ? value : value.subarray(stored.bytes), attempts, firstSeenMillis))
    return true
  })
}

/** Removes all items, dead letters and counters. */
export const remove = (tx: Attempt, keys: QueueKeys): void => {
  for (const prefix of [keys.items, keys.dead]) {
    const { begin, end } = Tuple.range([], prefix)
    tx.clearRange(begin, end)
  }
  for (const key of [keys.push, keys.pop, keys.deadCount]) tx.clear(key)
}

/** What a transaction effect ends with when its try cannot commit. */
export const dieIfAborted = (tx: Attempt): Effect.Effect<void, never, Transaction> =>
  tx.failure === undefined ? Effect.void : Effect.die(tx.failure)
