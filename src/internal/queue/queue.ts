/**
 * Enqueues, reads and dequeues the messages of a server's durable queue. `DgenQueue` is the public API. An item's key
 * is a versionstamp, which the store assigns at commit, so the queue is in commit order and senders do not conflict
 * over a position.
 *
 * The counters `keys.push` and `keys.pop` hold the numbers of messages that were enqueued and dequeued.
 *
 * 1. An item is a header (`itemHeader.ts`) followed by the message. It is stored in _chunks_, one row each, because the
 *    size of a value is limited. A header update rewrites only the first chunk, so the item keeps its position.
 * 2. Enqueuing does not conflict with consumers: it writes no key on which they have a read conflict, and counters are
 *    updated with atomic adds.
 * 3. Items are cleared key by key. Clearing their range would also drop items that the same transaction enqueues.
 */
import * as Effect from "effect/Effect"
import type { KeyValue } from "../../Backend.ts"
import type * as Tuple from "../../Tuple.ts"
import * as Bytes from "../base/encoding/bytes.ts"
import * as Counters from "../base/encoding/counters.ts"
import { keyAfter, singleKeyRange } from "../base/encoding/singleKey.ts"
import { allReads } from "../base/runtime/eager.ts"
import type { Attempt } from "../store/transaction/attempt/attempt.ts"
import * as Chunks from "../store/transaction/operations/chunks.ts"
import { findById, stampOf } from "./ids.ts"
import { decodeHeader, type ItemHeader, withHeader } from "./itemHeader.ts"
import { DeadLetterCount, type QueueKeys } from "./layout.ts"

export interface Item extends Chunks.ChunkedValue, ItemHeader {
  /** The versionstamp in the item's keys, or all zeros if the key is invalid. */
  readonly stamp: Tuple.Versionstamp
  /** The message without its header. */
  readonly message: Uint8Array
}

/** What a read of items needs. `allItems` can be narrowed to a part of the queue. */
type ItemKeys = Pick<QueueKeys, "items" | "allItems">

const toItem = (keys: ItemKeys, value: Chunks.ChunkedValue): Item => {
  const { attempts, crashes, failure, firstSeenMillis, length, retryRequests } = decodeHeader(value.bytes)
  return {
    stamp: stampOf(keys.items, value),
    problem: value.problem,
    keys: value.keys,
    bytes: value.bytes,
    attempts,
    crashes,
    firstSeenMillis,
    failure,
    retryRequests,
    message: Bytes.readonlySlice(value.bytes, length)
  }
}

export const stripHeader = (bytes: Uint8Array): Uint8Array => Bytes.readonlySlice(bytes, decodeHeader(bytes).length)

const NEW_ITEM: ItemHeader = { attempts: 0 }

/** Appends a message to the queue. `header` describes the delivery attempts that have already failed. */
export const push = (
  tx: Attempt,
  keys: Pick<QueueKeys, "items" | "push">,
  message: Uint8Array,
  header = NEW_ITEM
): Chunks.AppendedKey => {
  tx.add(keys.push, Counters.PLUS_ONE)
  return Chunks.append(tx, keys.items, withHeader(message, header))
}

/** Returns at most `limit` items from the head of the queue, or from the key `first`. Uses a snapshot read. */
export const peek = (
  tx: Attempt,
  keys: ItemKeys,
  limit: number,
  first?: Uint8Array
): Effect.Effect<ReadonlyArray<Item>> =>
  Effect.mapEager(
    Chunks.peek(tx, first === undefined ? keys.allItems : { begin: first, end: keys.allItems.end }, limit, "appended"),
    (values) => values.map((value) => toItem(keys, value))
  )

/** Reads a page of the queue with snapshot reads. */
export const page = (tx: Attempt, keys: QueueKeys, options: Chunks.PageOptions) =>
  Chunks.page(tx, keys.items, options, (value) => toItem(keys, value))

/** Returns the item with an id. */
export const find = (tx: Attempt, keys: QueueKeys, id: string): Effect.Effect<Item | undefined> =>
  Effect.map(findById(tx, keys.items, id), (value) => value && toItem(keys, value))

/** Returns the intact items among the last `rows` rows of the queue. Uses a snapshot read. */
export const peekLast = (tx: Attempt, keys: QueueKeys, rows: number): Effect.Effect<ReadonlyArray<Item>> =>
  Effect.map(
    tx.getRange(keys.allItems.begin, keys.allItems.end, { limit: tx.pageSize(rows), reverse: true, snapshot: true }),
    (last) => Chunks.assemble(last.toReversed()).flatMap((value) => value.problem ? [] : [toItem(keys, value)])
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
export const peekBatch = (tx: Attempt, keys: ItemKeys, limit: number): Effect.Effect<QueueHead> => {
  const { begin, end } = keys.allItems
  const readPage = (earlier: ReadonlyArray<KeyValue>, rowLimit: number): Effect.Effect<QueueHead> => {
    const from = earlier.length === 0 ? begin : keyAfter(earlier.at(-1)!.key)
    return Effect.flatMapEager(tx.getRange(from, end, { limit: rowLimit, snapshot: true }), (page) => {
      const rows = earlier.length === 0 ? page : [...earlier, ...page]
      const isLastPage = page.length < rowLimit
      const values = Chunks.assemble(rows, isLastPage ? "complete" : "partial")
      if (values.length === 0 && !isLastPage) return Effect.map(peek(tx, keys, 1), (items) => ({ items, isEnd: false }))
      const isEnough = isLastPage || values.length >= limit ||
        rows.reduce((bytes, row) => bytes + row.value.length, 0) > tx.pageSize(MAX_PEEK_BYTES)
      if (!isEnough) return readPage(rows, tx.pageSize(Math.min(PAGE_ROWS, 2 * rowLimit)))
      const items = values.slice(0, limit).map((value) => toItem(keys, value))
      return Effect.succeed({ items, isEnd: isLastPage && values.length <= limit })
    })
  }
  return readPage([], Math.min(tx.pageSize(PAGE_ROWS), limit + 1))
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

/**
 * Returns the number of messages from the counters, with snapshot reads. It includes a _detached_ message: one that has
 * left the queue, but whose handler is still running outside a transaction, under the server's lock.
 */
export const length = (tx: Attempt, keys: QueueKeys): Effect.Effect<number> =>
  Effect.map(
    allReads([
      tx.get(keys.push, "snapshot"),
      tx.get(keys.pop, "snapshot"),
      keys.countDetached(tx)
    ]),
    ([pushed, popped, detached]) => Number(Counters.decodeBigInt(pushed) - Counters.decodeBigInt(popped)) + detached
  )

/**
 * Deletes the counters if the queue is empty. The transaction conflicts with a concurrent enqueue only if it deletes
 * them, so a stream of enqueues cannot starve the transaction.
 */
export const clearCountersIfEmpty = (tx: Attempt, keys: QueueKeys): Effect.Effect<void> =>
  Effect.map(allReads([tx.get(keys.push, "snapshot"), tx.get(keys.pop)]), ([pushed, popped]) => {
    if (pushed === undefined || Counters.decodeBigInt(pushed) !== Counters.decodeBigInt(popped)) return
    tx.addReadConflict(singleKeyRange(keys.push))
    tx.clear(keys.push)
    tx.clear(keys.pop)
  })

/** Reads a counter with a snapshot read. */
export const count = (tx: Attempt, key: Uint8Array): Effect.Effect<number> =>
  Effect.map(tx.get(key, "snapshot"), Counters.decode)

/**
 * Changes an item's header, unless the item has left the queue or a failed delivery attempt was counted since it was read.
 * Returns whether it was changed.
 */
export const updateHeader = (
  tx: Attempt,
  item: Item,
  change: (stored: ItemHeader) => Partial<ItemHeader>
): Effect.Effect<boolean> => {
  const key = item.keys[0]!
  return Effect.map(tx.get(key), (value) => {
    if (value === undefined) return false
    const stored = decodeHeader(value)
    const isSameMessage = item.keys.length > 1 || value.length - stored.length === item.message.length
    // If a damaged first chunk has no header, the item's attempts were decoded from the next chunk's bytes.
    if (!isSameMessage || (stored.length > 0 && stored.attempts !== item.attempts)) return false
    tx.set(key, withHeader(value.subarray(stored.length), { ...stored, ...change(stored) }))
    return true
  })
}

/** Deletes the keys that exist only while the queue has dead letters. */
export const clearDeadCount = (tx: Attempt, keys: QueueKeys): void => {
  DeadLetterCount.of(keys).clear(tx, [])
  tx.clear(keys.deadIndexKey)
}
