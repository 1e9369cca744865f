/**
 * Caches what one transaction attempt has read, to save round trips. The snapshot never changes, so nothing is read
 * from the store twice.
 *
 * Owner: the attempt, which closes the cache when it ends.
 *
 * 1. The cache holds what the store returned. The attempt applies its own writes and adds the read conflicts.
 * 2. A range read shows all rows up to its last row, or up to the end of the range if it has fewer rows than its limit.
 *    `#spans` holds those parts. None contains another, so sorting them by `low` also sorts them by `high`.
 * 3. Identical reads in flight share one request. It belongs to none of the readers, because one of them can be
 *    interrupted while another waits. It can also be paused while a `callTx` has the transaction to itself
 *    (`exclusiveSection.ts`).
 * 4. The cache is emptied when it exceeds `MAX_BYTES`. After the time limit of a transaction it answers nothing, so
 *    that the store ends a body that keeps reading the same key.
 */
import * as Clock from "effect/Clock"
import * as Context from "effect/Context"
import * as Deferred from "effect/Deferred"
import * as Effect from "effect/Effect"
import * as Exit from "effect/Exit"
import type * as Fiber from "effect/Fiber"
import { type DriverTransaction, type KeyValue, TRANSACTION_LIMIT_MILLIS } from "../../../../Backend.ts"
import type { BackendError } from "../../../../BackendError.ts"
import { countBefore } from "../../../base/collections/binarySearch.ts"
import { fromLatin1, toLatin1 } from "../../../base/encoding/bytes.ts"
import { runClean, runForkClean } from "../../../base/platform/asyncContext.ts"
import {
  awaitEager,
  CallbackRead,
  evaluateEager,
  isResolved,
  mapRead,
  StartableRead
} from "../../../base/runtime/eager.ts"
import type { RangeRead, Read } from "./reads.ts"

const MAX_BYTES = 16_000_000

/** An estimate of the memory that a row or a read occupies beside its key and value. */
const OVERHEAD_BYTES = 200

/** A larger result is left out of `log`, because prefetching it in vain would cost more than a round trip. */
const MAX_LOGGED_BYTES = 100_000

type Rows = ReadonlyArray<KeyValue>

/** All rows from `low` (inclusive) to `high` (exclusive), in ascending order. Both are keys as latin1 strings. */
interface Span {
  readonly low: string
  readonly high: string
  readonly rows: Rows
}

/** A read in flight. It is sent when its first reader starts or runs it. */
class SharedRead<A> extends StartableRead<A, BackendError> {
  readonly #cache: ReadCache
  readonly #addToCache: (result: A) => void
  readonly #result = Deferred.makeUnsafe<A, BackendError>()
  #unsent: Effect.Effect<A, BackendError> | undefined
  #fiber: Fiber.Fiber<A, BackendError> | undefined

  constructor(cache: ReadCache, read: Effect.Effect<A, BackendError>, addToCache: (result: A) => void) {
    super()
    this.#cache = cache
    this.#unsent = read
    this.#addToCache = addToCache
  }

  start(context: Context.Context<never>): void {
    const read = this.#unsent
    if (read === undefined) return
    this.#unsent = undefined
    const respond = (exit: Exit.Exit<A, BackendError>) => {
      if (Exit.isSuccess(exit)) this.#addToCache(exit.value)
      Deferred.doneUnsafe(this.#result, exit)
    }
    if (read instanceof CallbackRead) {
      try {
        return runClean(() => read.send(respond))
      } catch (defect) {
        return respond(Exit.die(defect))
      }
    }
    this.#fiber = runForkClean(this.#cache.context ?? context)(read)
    this.#fiber.addObserver(respond)
  }

  asEffect(): Effect.Effect<A, BackendError> {
    if (this.#unsent === undefined) return awaitEager(this.#result)
    return Effect.withFiber(({ context }) => {
      this.start(context)
      return awaitEager(this.#result)
    })
  }

  /** Interrupts the read and its readers, if it has been sent. */
  interrupt(): void {
    if (this.#fiber !== undefined) this.#fiber.interruptUnsafe()
    else if (this.#unsent === undefined) Deferred.doneUnsafe(this.#result, Exit.interrupt())
  }
}

/**
 * The id in `#inFlight` of the read of the snapshot's version. The id of a key's read is the key as a latin1 string.
 * Other ids begin with a character that no such string has.
 */
const VERSION_ID = "\u0100"

const idOf = ({ limit, reverse }: RangeRead, low: string, high: string): string =>
  `${VERSION_ID}${reverse} ${limit} ${low.length} ${low}${high}`

const rowsBefore = ({ rows }: Span, key: string): number => countBefore(rows, (row) => toLatin1(row.key) < key)

export class ReadCache {
  /** The reads that went to the store. A retry will probably repeat them, so it can prefetch them all at once. */
  log: Array<Read> = []
  /** The context outside the transaction's body, in which reads run, so that they go on while a reader is paused. */
  context: Context.Context<never> | undefined
  /** Whether the cache has been emptied because it exceeded `MAX_BYTES`. */
  hasOverflowed = false
  /** The size of all results so far. */
  fetchedBytes = 0
  readonly #driver: DriverTransaction
  readonly #startMillis: number
  readonly #values = new Map<string, Uint8Array | undefined>()
  #spans: Array<Span> = []
  #bytes = 0
  #version: bigint | undefined
  #inFlight: Map<string, SharedRead<any>> | undefined

  constructor(driver: DriverTransaction, startMillis: number) {
    this.#driver = driver
    this.#startMillis = startMillis
  }

  get version(): Effect.Effect<bigint, BackendError> {
    if (this.#version !== undefined) return Effect.succeed(this.#version)
    return this.#fetch(VERSION_ID, () => this.#driver.readVersion, (version) => {
      this.#version = version
    })
  }

  get(key: Uint8Array, latin1Key = toLatin1(key)): Effect.Effect<Uint8Array | undefined, BackendError> {
    if (this.#values.has(latin1Key) && this.#isWithinTimeLimit) return Effect.succeed(this.#values.get(latin1Key))
    const span = this.#spanAt(latin1Key)
    if (span !== undefined) {
      const row = span.rows[rowsBefore(span, latin1Key)]
      return Effect.succeed(row !== undefined && toLatin1(row.key) === latin1Key ? row.value : undefined)
    }
    return this.#fetch(latin1Key, () => this.#driver.get(key), (value) => {
      this.#recordResult(key, OVERHEAD_BYTES + key.length + (value?.length ?? 0))
      this.#values.set(latin1Key, value)
    })
  }

  /** Takes the first rows from the cache, and reads only the remainder of the range. */
  getRange(read: RangeRead, low = toLatin1(read.begin), high = toLatin1(read.end)): Effect.Effect<Rows, BackendError> {
    const { limit, reverse } = read
    const span = reverse ? this.#spanBelow(high) : this.#spanAt(low)
    if (span === undefined) {
      const send = () => this.#driver.getRange(read.begin, read.end, { limit, reverse })
      return this.#fetch(idOf(read, low, high), send, (rows) => this.#addSpan(read, low, high, rows))
    }
    const from = rowsBefore(span, low)
    const to = rowsBefore(span, high)
    const rows = reverse
      ? span.rows.slice(Math.max(from, to - limit), to).reverse()
      : span.rows.slice(from, Math.min(to, from + limit))
    const coversRange = span.low <= low && high <= span.high
    if (rows.length >= limit || coversRange) return Effect.succeed(rows)
    const rest = reverse ? { end: fromLatin1(span.low) } : { begin: fromLatin1(span.high) }
    const more = this.getRange({ ...read, ...rest, limit: limit - rows.length })
    return mapRead(more, (more) => rows.concat(more))
  }

  close(): void {
    this.#inFlight?.forEach((read) => read.interrupt())
  }

  /** False after the time limit of a transaction, so that the store ends a body that keeps reading the same key. */
  get #isWithinTimeLimit(): boolean {
    return this.context === undefined ||
      Context.get(this.context, Clock.Clock).currentTimeMillisUnsafe() - this.#startMillis <= TRANSACTION_LIMIT_MILLIS
  }

  /** Returns the span that contains `key`. */
  #spanAt(key: string): Span | undefined {
    const spans = this.#spans
    if (spans.length === 0) return undefined
    const span = spans[countBefore(spans, ({ low }) => low <= key) - 1]
    return span !== undefined && key < span.high && this.#isWithinTimeLimit ? span : undefined
  }

  /** Returns the span that contains the keys just below `key`, with which a reverse read begins. */
  #spanBelow(key: string): Span | undefined {
    const spans = this.#spans
    if (spans.length === 0) return undefined
    const span = spans[countBefore(spans, ({ low }) => low < key) - 1]
    return span !== undefined && key <= span.high && this.#isWithinTimeLimit ? span : undefined
  }

  /** Caches the part of a range that a read has covered. No span in `#spans` may contain another. */
  #addSpan(read: RangeRead, low: string, high: string, rows: Rows): void {
    const bytes = rows.reduce((sum, { key, value }) => sum + OVERHEAD_BYTES + key.length + value.length, 0)
    if (bytes > MAX_BYTES) {
      this.fetchedBytes += bytes
      return
    }
    this.#recordResult(read, OVERHEAD_BYTES + low.length + high.length + bytes)
    if (rows.length >= read.limit) {
      const last = toLatin1(rows.at(-1)!.key)
      if (read.reverse) low = last
      else high = `${last}\0`
    }
    const spans = this.#spans
    const preceding = spans[countBefore(spans, (span) => span.low <= low) - 1]
    const coveredUntil = preceding?.high ?? ""
    if (coveredUntil >= high) return
    const from = countBefore(spans, (span) => span.low < low)
    const contained = countBefore(spans, (span) => span.high <= high) - from
    spans.splice(from, contained, { low, high, rows: read.reverse ? rows.toReversed() : rows })
  }

  /** Counts the size of a result, empties the cache if the result does not fit, and adds the read to `log`. */
  #recordResult(read: Read, bytes: number): void {
    this.#bytes += bytes
    this.fetchedBytes += bytes
    if (this.#bytes > MAX_BYTES) {
      this.hasOverflowed = true
      this.#values.clear()
      this.#spans = []
      this.log = []
      this.#bytes = bytes
    }
    if (bytes <= MAX_LOGGED_BYTES) this.log.push(read)
  }

  /** Reads from the store, or waits for the identical read in flight. */
  #fetch<A>(
    id: string,
    send: () => Effect.Effect<A, BackendError>,
    addToCache: (result: A) => void
  ): Effect.Effect<A, BackendError> {
    const shared = this.#inFlight?.get(id)
    if (shared !== undefined) return shared
    const read = evaluateEager(send())
    if (isResolved(read)) {
      addToCache(read.value)
      return read
    }
    this.#inFlight ??= new Map()
    const sharedRead = new SharedRead(this, read, (result) => {
      this.#inFlight!.delete(id)
      addToCache(result)
    })
    this.#inFlight.set(id, sharedRead)
    return sharedRead
  }
}
