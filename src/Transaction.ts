/**
 * Operations that read and write the keys of a tenant. Each operation is a transaction effect: an `Effect<A, E,
 * Transaction>`. Transaction effects compose like any other effect, and `Tenant.transact` commits the composed effect
 * atomically and durably.
 *
 * A transaction effect sees one snapshot of the store, plus its own writes. Either all its writes are committed or none
 * are. It can run more than once before it commits, so it must have no side effects other than the operations of this
 * module. The types help to enforce this: `Transaction` is the only service that it may require.
 *
 * A failure of the store is not in the error channel of these operations. It aborts the attempt, cannot be caught
 * inside the transaction, and is reported by `Tenant.transact`.
 *
 * Keys are tuples (see `Tuple`) and are local to the tenant. Values are bytes.
 *
 * @since 0.1.0
 */
import * as Effect from "effect/Effect"
import * as Result from "effect/Result"
import { Corrupt, InvalidArgument } from "./BackendError.ts"
import { encode } from "./internal/base/encoding/counters.ts"
import type { Attempt } from "./internal/store/transaction/attempt/attempt.ts"
import { CurrentAttempt, type Transaction } from "./internal/store/transaction/attempt/service.ts"
import { abortBody, dieIfAborted } from "./internal/store/transaction/failures/failures.ts"
import {
  checkReadOptions,
  checkValue,
  packKey,
  packRange,
  packVersionstamped
} from "./internal/store/transaction/operations/validation.ts"
import { type Watch, watchKey } from "./internal/store/watches/watch.ts"
import * as Tuple from "./Tuple.ts"

export { Transaction } from "./internal/store/transaction/attempt/service.ts"
export type { Watch } from "./internal/store/watches/watch.ts"

/**
 * A key and its value.
 *
 * @since 0.1.0
 * @category models
 */
export interface KeyValue {
  readonly key: Tuple.Tuple
  readonly value: Uint8Array
}

/**
 * A range of keys. A tuple selects all keys that extend it by at least one element. An object selects the keys from
 * `begin` (inclusive) to `end` (exclusive).
 */
type Range = Tuple.Tuple | { readonly begin: Tuple.Tuple; readonly end: Tuple.Tuple }

/** Calls `use` with the current transaction attempt and the packed key. An invalid key aborts the attempt. */
const withKey = <A>(
  operation: string,
  key: Tuple.Tuple,
  use: (tx: Attempt, key: Uint8Array) => Effect.Effect<A>
): Effect.Effect<A, never, Transaction> =>
  Effect.flatMap(CurrentAttempt, (tx) => {
    const packed = packKey(tx, operation, key)
    return packed === undefined ? abortBody(tx) : use(tx, packed)
  })

const withKeyAndValue = (
  operation: string,
  key: Tuple.Tuple,
  value: unknown,
  use: (tx: Attempt, key: Uint8Array, value: Uint8Array) => void
): Effect.Effect<void, never, Transaction> =>
  withKey(operation, key, (tx, packed) => {
    const bytes = checkValue(tx, operation, value)
    if (bytes !== undefined) use(tx, packed, bytes)
    return dieIfAborted(tx)
  })

/**
 * Returns the value of a key, or `undefined` if the key does not exist. The read sees earlier writes of the same
 * transaction.
 *
 * If another transaction changes the key before this one commits, this transaction conflicts and is retried. With
 * `snapshot: true`, the read causes no conflict.
 *
 * **Example** (Reading a write of the same transaction)
 *
 * ```ts import.meta.vitest
 * import { Effect, Layer } from "effect"
 * import { MemoryBackend, Tenant, Transaction } from "effect-dgen"
 *
 * const store = Tenant.layer(["docs"]).pipe(Layer.provide(MemoryBackend.layer))
 *
 * const program = Tenant.transact(Effect.gen(function*() {
 *   const before = yield* Transaction.get(["colour"])
 *   yield* Transaction.set(["colour"], Uint8Array.of(7))
 *   return [before, yield* Transaction.get(["colour"])]
 * }))
 *
 * await Effect.runPromise(Effect.provide(program, store))
 * // => [undefined, Uint8Array.of(7)]
 * ```
 *
 * @since 0.1.0
 * @category reading
 */
export const get = (
  key: Tuple.Tuple,
  options?: { readonly snapshot?: boolean | undefined }
): Effect.Effect<Uint8Array | undefined, never, Transaction> =>
  withKey("Transaction.get", key, (tx, packed) => {
    const checked = checkReadOptions(tx, "Transaction.get", options)
    if (checked === undefined) return abortBody(tx)
    const read = tx.get(packed, checked.snapshot ? "snapshot" : "conflict")
    return Effect.map(read, (value) => value === undefined ? undefined : copy(value))
  })

/** Copies a value. The store may retain the original, and the caller is free to modify the result. */
const copy = (value: Uint8Array): Uint8Array => new Uint8Array(value)

/**
 * Returns the keys and values in a range, in tuple order. `limit` is the maximum number of results (default: no limit),
 * and `reverse` reads from the end of the range. The read sees earlier writes of the same transaction.
 *
 * If another transaction changes, adds or removes a key in the part of the range that was read, this transaction
 * conflicts and is retried. With `snapshot: true`, the read causes no conflict.
 *
 * **Example** (Reading a prefix, its last key and a bounded range)
 *
 * ```ts import.meta.vitest
 * import { Effect, Layer } from "effect"
 * import { MemoryBackend, Tenant, Transaction } from "effect-dgen"
 *
 * const store = Tenant.layer(["docs"]).pipe(Layer.provide(MemoryBackend.layer))
 *
 * const program = Tenant.transact(Effect.gen(function*() {
 *   for (const hour of [9, 11, 10]) yield* Transaction.set(["visits", hour], Uint8Array.of(1))
 *   yield* Transaction.set(["visitors", 1], Uint8Array.of(1))
 *   const all = yield* Transaction.getRange(["visits"])
 *   const last = yield* Transaction.getRange(["visits"], { limit: 1, reverse: true })
 *   const early = yield* Transaction.getRange({ begin: ["visits", 9], end: ["visits", 10] })
 *   return [all, last, early].map((rows) => rows.map((row) => row.key[1]))
 * }))
 *
 * await Effect.runPromise(Effect.provide(program, store))
 * // => [[9, 10, 11], [11], [9]]
 * ```
 *
 * @since 0.1.0
 * @category reading
 */
export const getRange = (
  range: Range,
  options?: {
    readonly limit?: number | undefined
    readonly reverse?: boolean | undefined
    readonly snapshot?: boolean | undefined
  }
): Effect.Effect<ReadonlyArray<KeyValue>, never, Transaction> =>
  Effect.flatMap(CurrentAttempt, (tx) => {
    const bounds = packRange(tx, "Transaction.getRange", range)
    const checked = checkReadOptions(tx, "Transaction.getRange", options)
    if (bounds === undefined || checked === undefined) return abortBody(tx)
    return Effect.flatMap(tx.getRange(bounds.begin, bounds.end, checked), (rows) => decodeRows(tx, rows))
  })

const decodeRows = (
  tx: Attempt,
  rows: ReadonlyArray<{ readonly key: Uint8Array; readonly value: Uint8Array }>
): Effect.Effect<ReadonlyArray<KeyValue>> => {
  const offset = tx.keyspace.userPrefix.length
  const decoded: Array<KeyValue> = []
  for (const row of rows) {
    const key = Tuple.unpackResult(row.key, offset)
    if (Result.isFailure(key)) {
      const { message } = key.failure
      tx.fail(new Corrupt({ message: `Transaction.getRange: a stored key is not a valid tuple: ${message}` }))
      return abortBody(tx)
    }
    decoded.push({ key: key.success, value: copy(row.value) })
  }
  return Effect.succeed(decoded)
}

/**
 * Sets the value of a key, replacing any existing value.
 *
 * The packed key may have up to 9,936 bytes, and the value up to 100,000 bytes. Exceeding a limit fails the transaction
 * with `BackendError` (`EntryTooLarge`), and nothing is written.
 *
 * @since 0.1.0
 * @category writing
 */
export const set = (key: Tuple.Tuple, value: Uint8Array): Effect.Effect<void, never, Transaction> =>
  withKeyAndValue("Transaction.set", key, value, (tx, packed, bytes) => tx.set(packed, bytes))

/**
 * Deletes a key. Does nothing if the key does not exist.
 *
 * @since 0.1.0
 * @category writing
 */
export const clear = (key: Tuple.Tuple): Effect.Effect<void, never, Transaction> =>
  withKey("Transaction.clear", key, (tx, packed) => {
    tx.clear(packed)
    return dieIfAborted(tx)
  })

/**
 * Deletes all keys in a range without reading them. The number of keys does not affect the size of the transaction.
 *
 * On PostgreSQL, the commit takes time in proportion to the rows, and **the tenant's other commits wait for it**. That
 * also applies to `kill`, and to removing all dead letters. On SQLite, the space is freed over the following seconds.
 *
 * **Example** (Deleting all keys under a tuple)
 *
 * ```ts import.meta.vitest
 * import { Effect, Layer } from "effect"
 * import { MemoryBackend, Tenant, Transaction } from "effect-dgen"
 *
 * const store = Tenant.layer(["docs"]).pipe(Layer.provide(MemoryBackend.layer))
 *
 * const program = Tenant.transact(Effect.gen(function*() {
 *   for (const hour of [9, 10, 11]) yield* Transaction.set(["visits", hour], Uint8Array.of(1))
 *   yield* Transaction.set(["visitors", 1], Uint8Array.of(1))
 *   yield* Transaction.clearRange(["visits"])
 *   return (yield* Transaction.getRange([])).map((row) => row.key)
 * }))
 *
 * await Effect.runPromise(Effect.provide(program, store))
 * // => [["visitors", 1]]
 * ```
 *
 * @since 0.1.0
 * @category writing
 */
export const clearRange = (range: Range): Effect.Effect<void, never, Transaction> =>
  Effect.flatMap(CurrentAttempt, (tx) => {
    const bounds = packRange(tx, "Transaction.clearRange", range)
    if (bounds === undefined) return abortBody(tx)
    tx.clearRange(bounds.begin, bounds.end)
    return dieIfAborted(tx)
  })

/**
 * Atomically adds `amount`, a safe integer or a `bigint`, to a counter. A counter is a signed 64-bit little-endian
 * integer that wraps on overflow, and a missing key counts as zero. Concurrent additions do not conflict with each
 * other.
 *
 * **Example** (Counting without conflicts)
 *
 * ```ts import.meta.vitest
 * import { Effect, Layer } from "effect"
 * import { MemoryBackend, Tenant, Transaction } from "effect-dgen"
 *
 * const store = Tenant.layer(["docs"]).pipe(Layer.provide(MemoryBackend.layer))
 *
 * const visit = Tenant.transact(Transaction.add(["visits"], 1))
 *
 * const program = Effect.gen(function*() {
 *   yield* Effect.all(Array.from({ length: 50 }, () => visit), { concurrency: "unbounded" })
 *   const bytes = yield* Tenant.transact(Transaction.get(["visits"]))
 *   return new DataView(bytes!.buffer, bytes!.byteOffset).getBigInt64(0, true)
 * })
 *
 * await Effect.runPromise(Effect.provide(program, store))
 * // => 50n
 * ```
 *
 * @since 0.1.0
 * @category writing
 */
export const add = (key: Tuple.Tuple, amount: number | bigint): Effect.Effect<void, never, Transaction> =>
  withKey("Transaction.add", key, (tx, packed) => {
    if (typeof amount !== "bigint" && !Number.isSafeInteger(amount)) {
      tx.fail(new InvalidArgument({ message: "Transaction.add: the amount must be a safe integer or a bigint" }))
      return abortBody(tx)
    }
    tx.add(packed, encode(amount))
    return dieIfAborted(tx)
  })

/**
 * Sets a value under a key that contains one incomplete versionstamp (`Tuple.Versionstamp.incomplete()`). The store
 * fills in the versionstamp at commit, so the keys of later commits sort after those of earlier commits.
 *
 * The transaction fails with `InvalidArgument` unless the key contains exactly one incomplete versionstamp. Reading the
 * key in the same transaction fails it with `AccessedUnreadable`.
 *
 * **Example** (A log in commit order)
 *
 * ```ts import.meta.vitest
 * import { Effect, Layer } from "effect"
 * import { MemoryBackend, Tenant, Transaction, Tuple } from "effect-dgen"
 *
 * const store = Tenant.layer(["docs"]).pipe(Layer.provide(MemoryBackend.layer))
 *
 * const log = (line: number) =>
 *   Tenant.transact(Transaction.setVersionstampedKey(["log", Tuple.Versionstamp.incomplete()], Uint8Array.of(line)))
 *
 * const program = Effect.gen(function*() {
 *   for (const line of [3, 1, 2]) yield* log(line)
 *   return (yield* Tenant.transact(Transaction.getRange(["log"]))).map((row) => row.value[0])
 * })
 *
 * await Effect.runPromise(Effect.provide(program, store))
 * // => [3, 1, 2]
 * ```
 *
 * @since 0.1.0
 * @category writing
 */
export const setVersionstampedKey = (
  key: Tuple.Tuple,
  value: Uint8Array
): Effect.Effect<void, never, Transaction> =>
  Effect.flatMap(CurrentAttempt, (tx) => {
    const bytes = checkValue(tx, "Transaction.setVersionstampedKey", value)
    if (bytes === undefined) return abortBody(tx)
    const packed = packVersionstamped(tx, "Transaction.setVersionstampedKey", key, tx.keyspace.userPrefix)
    if (packed === undefined) return abortBody(tx)
    tx.setVersionstampedKey(packed.bytes, packed.position, bytes)
    return dieIfAborted(tx)
  })

/**
 * Sets the value of a key to a packed tuple that contains one incomplete versionstamp. The store fills in the
 * versionstamp at commit. Decode the value with `Tuple.unpack`.
 *
 * The transaction fails with `InvalidArgument` unless the tuple contains exactly one incomplete versionstamp. Reading
 * the key in the same transaction fails it with `AccessedUnreadable`.
 *
 * @since 0.1.0
 * @category writing
 */
export const setVersionstampedValue = (
  key: Tuple.Tuple,
  value: Tuple.Tuple
): Effect.Effect<void, never, Transaction> =>
  withKey("Transaction.setVersionstampedValue", key, (tx, packed) => {
    const stamped = packVersionstamped(tx, "Transaction.setVersionstampedValue", value)
    if (stamped === undefined) return abortBody(tx)
    tx.setVersionstampedValue(packed, stamped.bytes, stamped.position)
    return dieIfAborted(tx)
  })

/**
 * Creates a watch on a key. The watch becomes active when the transaction commits; await its `changed` effect outside
 * the transaction. It fires when the value differs from the value that the transaction saw or wrote.
 *
 * **Example** (Waiting for another transaction)
 *
 * ```ts import.meta.vitest
 * import { Effect, Layer } from "effect"
 * import { MemoryBackend, Tenant, Transaction } from "effect-dgen"
 *
 * const store = Tenant.layer(["docs"]).pipe(Layer.provide(MemoryBackend.layer))
 *
 * const program = Effect.gen(function*() {
 *   const watch = yield* Tenant.transact(Transaction.watch(["door"]))
 *   yield* Effect.forkChild(Tenant.transact(Transaction.set(["door"], Uint8Array.of(1))))
 *   yield* watch.changed
 *   return yield* Tenant.transact(Transaction.get(["door"]))
 * })
 *
 * await Effect.runPromise(Effect.provide(program, store))
 * // => Uint8Array.of(1)
 * ```
 *
 * @since 0.1.0
 * @category watching
 */
export const watch = (key: Tuple.Tuple): Effect.Effect<Watch, never, Transaction> =>
  withKey("Transaction.watch", key, (tx, packed) => {
    const keyWatch = watchKey(tx, packed)
    return tx.failure === undefined ? Effect.succeed(keyWatch) : abortBody(tx)
  })

/**
 * The time of the current transaction attempt, in milliseconds since the Unix epoch. It is constant within an attempt.
 *
 * @since 0.1.0
 * @category reading
 */
export const currentTimeMillis: Effect.Effect<number, never, Transaction> = Effect.flatMap(
  CurrentAttempt,
  (tx) => tx.isAborted() ? abortBody(tx) : Effect.succeed(tx.timeMillis)
)
