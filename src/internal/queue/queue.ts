/**
 * Storage operations of a durable queue. `DgenQueue` is the public API.
 *
 * 1. An item is a header followed by the message. The header holds the number of failed delivery attempts and, for an
 *    undecodable message, the time at which a consumer first saw it. A header update rewrites only the first chunk, so
 *    the item keeps its position.
 * 2. Enqueuing does not conflict with consumers: it writes no key on which they have a read conflict, and counters are
 *    updated with atomic adds.
 * 3. Items are cleared key by key. Clearing their range would also drop items that the same transaction enqueues (rule
 *    R4).
 */
import * as Effect from "effect/Effect"
import type { KeyValue } from "../../Backend.ts"
import type { Transaction } from "../../Transaction.ts"
import * as Tuple from "../../Tuple.ts"
import * as Bytes from "../encoding/bytes.ts"
import * as Counters from "../encoding/counters.ts"
import { intrinsicLength } from "../encoding/tuple/element.ts"
import { allReads } from "../runtime/eager.ts"
import { isTime } from "../tenant/limits.ts"
import type { Attempt } from "../transaction/attempt.ts"
import * as Chunks from "../transaction/chunks.ts"
import { stampOf } from "./ids.ts"
import type { QueueKeys } from "./layout.ts"

/**
 * Size in bytes of an item's count of failed delivery attempts. If the count's highest bit is set, an 8-byte
 * `firstSeenMillis` follows.
 */
const HEADER_BYTES = 4

const FIRST_SEEN_FLAG = 0x8000_0000

const MAX_ATTEMPTS = FIRST_SEEN_FLAG - 1

const EXTENDED_HEADER_BYTES = HEADER_BYTES + 8

export interface Item extends Chunks.ChunkedValue {
  /** The versionstamp in the item's keys, or all zeros if the key is invalid. */
  readonly stamp: Tuple.Versionstamp
  /** Number of failed delivery attempts. */
  readonly attempts: number
  /** The time at which a consumer first failed to decode the message, if that has happened. */
  readonly firstSeenMillis: number | undefined
  /** The message without its header. */
  readonly message: Uint8Array
}

interface Header {
  readonly attempts: number
  readonly firstSeenMillis: number | undefined
  readonly bytes: number
}

/** Decodes an item's header. A corrupt value that is too short for a header is treated as having none. */
const decodeHeader = (bytes: Uint8Array): Header => {
  if (bytes.length < HEADER_BYTES) return { attempts: 0, firstSeenMillis: undefined, bytes: 0 }
  const first = Bytes.readUint32(bytes, 0)
  if (first < FIRST_SEEN_FLAG) return { attempts: first, firstSeenMillis: undefined, bytes: HEADER_BYTES }
  if (bytes.length < EXTENDED_HEADER_BYTES) return { attempts: 0, firstSeenMillis: undefined, bytes: 0 }
  const millis = new DataView(bytes.buffer, bytes.byteOffset).getFloat64(HEADER_BYTES)
  return {
    attempts: first - FIRST_SEEN_FLAG,
    firstSeenMillis: isTime(millis) ? millis : undefined,
    bytes: EXTENDED_HEADER_BYTES
  }
}

const withHeader = (message: Uint8Array, attempts: number, firstSeenMillis: number | undefined): Uint8Array => {
  const length = firstSeenMillis === undefined ? HEADER_BYTES : EXTENDED_HEADER_BYTES
  const bytes = Bytes.allocUnsafe(length + intrinsicLength(message))
  const cappedAttempts = Math.min(MAX_ATTEMPTS, attempts)
  Bytes.writeUint32(bytes, 0, firstSeenMillis === undefined ? cappedAttempts : cappedAttempts + FIRST_SEEN_FLAG)
  if (firstSeenMillis !== undefined) {
    new DataView(bytes.buffer, bytes.byteOffset).setFloat64(HEADER_BYTES, firstSeenMillis)
  }
  bytes.set(message, length)
  return bytes
}

const toItem = (keys: QueueKeys, value: Chunks.ChunkedValue): Item => {
  const { attempts, bytes, firstSeenMillis } = decodeHeader(value.bytes)
  return {
    stamp: stampOf(keys.items, value),
    problem: value.problem,
    keys: value.keys,
    bytes: value.bytes,
    attempts,
    firstSeenMillis,
    message: Bytes.readonlySlice(value.bytes, bytes)
  }
}

export const stripHeader = (bytes: Uint8Array): Uint8Array => Bytes.readonlySlice(bytes, decodeHeader(bytes).bytes)

/** Appends a message to the queue. `attempts` is the number of delivery attempts that have already failed. */
export const push = (
  tx: Attempt,
  keys: Pick<QueueKeys, "items" | "push">,
  message: Uint8Array,
  attempts = 0
): Chunks.AppendedKey => {
  tx.add(keys.push, Counters.PLUS_ONE)
  return Chunks.append(tx, keys.items, withHeader(message, attempts, undefined))
}

/** Returns at most `limit` items from the head of the queue, or from the key `first`. Uses a snapshot read. */
export const peek = (
  tx: Attempt,
  keys: QueueKeys,
  limit: number,
  first?: Uint8Array
): Effect.Effect<ReadonlyArray<Item>> =>
  Effect.mapEager(
    Chunks.peek(tx, first === undefined ? keys.allItems : { begin: first, end: keys.allItems.end }, limit),
    (values) => values.map((value) => toItem(keys, value))
  )

/** Maximum number of rows in one read of `peekBatch`. A row can have `CHUNK_BYTES`, so this bounds the read's size. */
const PAGE_ROWS = 100

/** Size after which `peekBatch` reads no further page. */
const MAX_PEEK_BYTES = 2_000_000

/** The first items of a queue. `isEnd` is true if no item follows them. */
export interface QueueHead {
  readonly items: ReadonlyArray<Item>
  readonly isEnd: boolean
}

/**
 * Like `peek`, but bounded in bytes for any `limit`, and reports whether it reached the end. A short queue takes one
 * read.
 */
export const peekBatch = (tx: Attempt, keys: QueueKeys, limit: number): Effect.Effect<QueueHead> => {
  const { begin, end } = keys.allItems
  const readPage = (earlier: ReadonlyArray<KeyValue>, rowLimit: number): Effect.Effect<QueueHead> => {
    const from = earlier.length === 0 ? begin : Bytes.keyAfter(earlier.at(-1)!.key)
    return Effect.flatMapEager(tx.getRange(from, end, { limit: rowLimit, snapshot: true }), (page) => {
      const rows = earlier.length === 0 ? page : [...earlier, ...page]
      const isLastPage = page.length < rowLimit
      const values = Chunks.assemble(rows, isLastPage)
      const isEnough = isLastPage || values.length >= limit ||
        values.length > 0 && rows.reduce((bytes, row) => bytes + row.value.length, 0) > MAX_PEEK_BYTES
      if (!isEnough) return readPage(rows, PAGE_ROWS)
      const items = values.slice(0, limit).map((value) => toItem(keys, value))
      return Effect.succeed({ items, isEnd: isLastPage && values.length <= limit })
    })
  }
  return readPage([], Math.min(PAGE_ROWS, limit + 1))
}

/**
 * Dequeues items that `peek` returned in the same transaction. Read conflicts prevent two consumers from taking the
 * same item.
 */
export const take = (tx: Attempt, keys: QueueKeys, items: ReadonlyArray<Item>): void => {
  if (items.length === 0) return
  for (const item of items) Chunks.take(tx, item)
  tx.add(keys.pop, Counters.encode(items.length))
}

/** Returns the number of queued and detached messages, computed from the counters with snapshot reads. */
export const length = (tx: Attempt, keys: QueueKeys): Effect.Effect<number> =>
  Effect.map(
    allReads([
      tx.get(keys.push, true),
      tx.get(keys.pop, true),
      keys.countDetached?.(tx) ?? Effect.succeed(0)
    ]),
    ([pushed, popped, detached]) => Number(Counters.decodeBigInt(pushed) - Counters.decodeBigInt(popped)) + detached
  )

/**
 * Deletes the counters if the queue is empty. The transaction conflicts with a concurrent enqueue only if it deletes
 * them, so a stream of enqueues cannot starve the transaction.
 */
export const clearCountersIfEmpty = (tx: Attempt, keys: QueueKeys): Effect.Effect<void> =>
  Effect.map(allReads([tx.get(keys.push, true), tx.get(keys.pop)]), ([pushed, popped]) => {
    if (pushed === undefined || Counters.decodeBigInt(pushed) !== Counters.decodeBigInt(popped)) return
    tx.addReadConflict(Bytes.singleKeyRange(keys.push))
    tx.clear(keys.push)
    tx.clear(keys.pop)
  })

/** Reads a counter with a snapshot read. */
export const count = (tx: Attempt, key: Uint8Array): Effect.Effect<number> =>
  Effect.map(tx.get(key, true), Counters.decode)

/**
 * Increments an item's failed delivery attempts, if the stored item is unchanged since it was read (rule R12). Returns
 * whether it was updated.
 */
export const recordFailedAttempt = (tx: Attempt, item: Item): Effect.Effect<boolean> =>
  rewriteHeader(tx, item, item.attempts + 1, item.firstSeenMillis)

/**
 * Records the current time as `firstSeenMillis` of an undecodable item, if the stored item is unchanged since it was
 * read.
 */
export const recordFirstSeen = (tx: Attempt, item: Item): Effect.Effect<boolean> =>
  rewriteHeader(tx, item, item.attempts, tx.timeMillis)

/** Replaces an item's header, if the stored item is unchanged since it was read. Returns whether it was updated. */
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
  keys.onRemove(tx)
}

/** Dies if the transaction attempt has failed and can no longer commit. */
export const dieIfAborted = (tx: Attempt): Effect.Effect<void, never, Transaction> =>
  tx.failure === undefined ? Effect.void : Effect.die(tx.failure)
