/**
 * Storage of a server's idempotency records, which make a repeated message take effect only once.
 *
 * ```
 * <server> "idem" <key>                 the record
 *          "idemChunk" <key> <i> <n>    a reply that is too long for the record, as a chunked value
 *          "idemExpiry" <millis> <key>  index of done and free records by expiry time
 *          "idemOpen" <key>             index of records whose message awaits a deferred reply or holds the lock
 *          "idemCount"                  number of open and done records
 * ```
 *
 * 1. A record is *open* while its message is being handled, and holds that message's id. It is *done* from the commit
 *    that completes the message until it expires, and holds the reply. It is *free* if the message ended without being
 *    handled. A free record counts as absent, but waiting callers read the error from it.
 * 2. A transaction that handles a message with an idempotency key reads the record with a read conflict, so only one of
 *    two concurrent duplicates is handled. Records contain no versionstamps.
 * 3. Only the message that opened a record can complete it, and only once. A late reply to an earlier message with the
 *    same key changes nothing.
 * 4. Callers that wait for a result watch the record's key. They are not registered or counted.
 * 5. Expired records are deleted in bounded sweeps, in order of expiry. For a hosted server, its alarm triggers the
 *    sweep.
 */
import * as Effect from "effect/Effect"
import * as Result from "effect/Result"
import * as Tuple from "../../../Tuple.ts"
import { packValue, unpackValue } from "../../encoding/codec.ts"
import * as Counters from "../../encoding/counters.ts"
import { unpackOrEmpty } from "../../encoding/unpackOrEmpty.ts"
import { allReads } from "../../runtime/eager.ts"
import { isTime } from "../../tenant/limits.ts"
import type { Attempt } from "../../transaction/attempt.ts"
import * as Chunks from "../../transaction/chunks.ts"
import { signalKey } from "../../transaction/watch.ts"
import { decodeAlarm, ensureAlarmDueBy, moveAlarm } from "./alarmIndex.ts"
import type { ServerKeys } from "./layout.ts"

const FORMAT = 1
const OPEN = 0
const DONE = 1
const FREE = 2

/**
 * Retention of a free record, in milliseconds. It must be longer than a process can be paused, so that a waiting caller
 * in that process can still read the error.
 */
const FREE_RETENTION_MILLIS = 10 * 60_000

/** Maximum number of records that one sweep deletes. It is small so that a sweep does not delay timers and I/O. */
const MAX_RECORDS_PER_SWEEP = 100

/**
 * Maximum number of open records that are freed when a server terminates. It equals `MAX_WAITING_MARKERS` in
 * `client/replyDelivery.ts`.
 */
const MAX_OPEN_RECORDS = 20_000

/** The stored record of an idempotency key (invariant 1). */
export type IdempotencyRecord =
  | {
    readonly _tag: "Open"
    readonly fingerprint: Uint8Array
    readonly messageId: string
    /** Whether the record was committed in the open state, and is therefore listed under "idemOpen". */
    readonly isIndexed: boolean
  }
  | {
    readonly _tag: "Done" | "Free"
    readonly fingerprint: Uint8Array
    readonly tag: string
    readonly expiryMillis: number
    /** The encoded reply, `"chunked"` if it is stored separately, or `undefined` for a cast. */
    readonly reply: Uint8Array | "chunked" | undefined
    /** The id of the message that opened the record. */
    readonly messageId: string
  }

export const recordKey = (keys: ServerKeys, key: string): Uint8Array => Tuple.pack([key], keys.idempotency.records)

const replyKey = (keys: ServerKeys, key: string): Uint8Array => Tuple.pack([key], keys.idempotency.chunks)

const expiryKey = (keys: ServerKeys, expiryMillis: number, key: string): Uint8Array =>
  Tuple.pack([expiryMillis, key], keys.idempotency.expiries)

const openIndexKey = (keys: ServerKeys, key: string): Uint8Array => Tuple.pack([key], keys.idempotency.open)

/** Decodes a record. A damaged record is treated as absent. */
export const decode = (bytes: Uint8Array | undefined): IdempotencyRecord | undefined => {
  const data = bytes === undefined ? undefined : Result.getOrUndefined(unpackValue(bytes))
  if (!Array.isArray(data) || data[0] !== FORMAT || !(data[2] instanceof Uint8Array)) return undefined
  const [, kind, fingerprint, ...fields] = data as [unknown, unknown, Uint8Array, ...Array<unknown>]
  if (kind === OPEN) {
    return typeof fields[0] === "string"
      ? { _tag: "Open", fingerprint, messageId: fields[0], isIndexed: fields[1] === true }
      : undefined
  }
  if (kind !== DONE && kind !== FREE) return undefined
  const [expiryMillis, tag, reply, messageId] = fields
  if (!isTime(expiryMillis) || typeof tag !== "string" || typeof messageId !== "string") return undefined
  return {
    _tag: kind === DONE ? "Done" : "Free",
    fingerprint,
    expiryMillis,
    tag,
    reply: reply instanceof Uint8Array || reply === "chunked" ? reply : undefined,
    messageId
  }
}

/** Returns whether a record makes another message with its key a duplicate (invariant 1). */
export const isLive = (record: IdempotencyRecord, nowMillis: number): boolean =>
  record._tag === "Open" || record._tag === "Done" && record.expiryMillis > nowMillis

/** Reads the record of an idempotency key, with a read conflict (invariant 2). */
export const read = (tx: Attempt, keys: ServerKeys, key: string): Effect.Effect<IdempotencyRecord | undefined> =>
  Effect.map(tx.get(recordKey(keys, key)), decode)

/** Returns the reply of a record, reading its chunks if necessary. */
export const readReply = (
  tx: Attempt,
  keys: ServerKeys,
  key: string,
  record: Extract<IdempotencyRecord, { readonly _tag: "Done" | "Free" }>
): Effect.Effect<Uint8Array | undefined> =>
  record.reply === "chunked"
    ? Effect.map(Chunks.read(tx, replyKey(keys, key)), Chunks.bytesIfIntact)
    : Effect.succeed(record.reply)

const write = (tx: Attempt, keys: ServerKeys, key: string, data: ReadonlyArray<unknown>): void => {
  const storeKey = recordKey(keys, key)
  tx.set(storeKey, packValue([FORMAT, ...data]))
  signalKey(tx.keyspace, tx, storeKey)
}

/** Opens a record for a message. `previous` is the expired or free record that it replaces, if any. */
export const open = (
  tx: Attempt,
  keys: ServerKeys,
  key: string,
  messageId: string,
  fingerprint: Uint8Array,
  previous: IdempotencyRecord | undefined
): void => {
  if (previous !== undefined && previous._tag !== "Open") clearExpiryAndChunks(tx, keys, key, previous)
  if (previous?._tag !== "Done") tx.add(keys.idempotency.count, Counters.PLUS_ONE)
  tx.set(recordKey(keys, key), packValue([FORMAT, OPEN, fingerprint, messageId]))
}

/** Deletes the expiry index entry and the reply chunks of a done or free record. */
const clearExpiryAndChunks = (
  tx: Attempt,
  keys: ServerKeys,
  key: string,
  { expiryMillis, reply }: Extract<IdempotencyRecord, { readonly _tag: "Done" | "Free" }>
): void => {
  tx.clear(expiryKey(keys, expiryMillis, key))
  if (reply === "chunked") Chunks.clear(tx, replyKey(keys, key))
}

/** Keeps a record open after its message's handler has returned. A later transaction completes or frees it. */
export const leaveOpen = (
  tx: Attempt,
  keys: ServerKeys,
  key: string,
  messageId: string
): Effect.Effect<void> =>
  Effect.map(read(tx, keys, key), (record) => {
    if (record?._tag !== "Open" || record.messageId !== messageId || record.isIndexed) return
    tx.set(recordKey(keys, key), packValue([FORMAT, OPEN, record.fingerprint, messageId, true]))
    tx.set(openIndexKey(keys, key), new Uint8Array(0))
  })

/** The result of a message with an idempotency key. */
export interface MessageResult {
  readonly key: string
  readonly messageId: string
  readonly tag: string
  /** The encoded reply, or `undefined` for a cast. */
  readonly reply: Uint8Array | undefined
}

/**
 * Marks the record of a handled message as done. Returns its expiry time, or `undefined` if the record is not open for
 * this message (invariant 3).
 */
export const complete = (
  tx: Attempt,
  { idempotencyRetentionMillis }: { readonly idempotencyRetentionMillis: number },
  keys: ServerKeys,
  result: MessageResult
): Effect.Effect<number | undefined> => finish(tx, keys, result, DONE, idempotencyRetentionMillis)

/** Frees the record of a message that ended without being handled. `result.reply` is the error for waiting callers. */
export const free = (tx: Attempt, keys: ServerKeys, result: MessageResult): Effect.Effect<void> =>
  Effect.asVoid(finish(tx, keys, result, FREE, FREE_RETENTION_MILLIS))

const finish = Effect.fnUntraced(function*(
  tx: Attempt,
  keys: ServerKeys,
  { reply, key, messageId, tag }: MessageResult,
  kind: number,
  retentionMillis: number
): Effect.fn.Return<number | undefined> {
  const record = yield* read(tx, keys, key)
  if (record?._tag !== "Open" || record.messageId !== messageId) return undefined
  const expiryMillis = Math.ceil(tx.timeMillis + retentionMillis)
  const isChunked = reply !== undefined && reply.length > Chunks.CHUNK_BYTES
  write(tx, keys, key, [kind, record.fingerprint, expiryMillis, tag, isChunked ? "chunked" : reply ?? null, messageId])
  if (isChunked) Chunks.write(tx, replyKey(keys, key), reply)
  if (record.isIndexed) tx.clear(openIndexKey(keys, key))
  tx.set(expiryKey(keys, expiryMillis, key), new Uint8Array(0))
  if (kind === FREE) tx.add(keys.idempotency.count, Counters.MINUS_ONE)
  if (keys.isHosted) yield* ensureAlarmDueBy(tx, keys, expiryMillis)
  return expiryMillis
})

/** Frees all open records of a terminating server, whose pending messages will never get a reply. */
export const freeOpen = Effect.fnUntraced(function*(
  tx: Attempt,
  keys: ServerKeys,
  reply: Uint8Array
) {
  const { begin, end } = Tuple.range([], keys.idempotency.open)
  for (const row of yield* tx.getRange(begin, end, { limit: MAX_OPEN_RECORDS })) {
    const key = decodeIdempotencyKey(row.key, keys.idempotency.open, 0)
    const record = key === undefined ? undefined : yield* read(tx, keys, key)
    if (key === undefined || record?._tag !== "Open") tx.clear(row.key)
    else yield* free(tx, keys, { key, messageId: record.messageId, tag: "", reply })
  }
})

const decodeIdempotencyKey = (bytes: Uint8Array, prefix: Uint8Array, position: number): string | undefined => {
  const key = unpackOrEmpty(bytes, prefix)[position]
  return typeof key === "string" ? key : undefined
}

const decodeExpiry = (bytes: Uint8Array, prefix: Uint8Array): number | undefined => {
  const expiry = unpackOrEmpty(bytes, prefix)[0]
  return isTime(expiry) ? expiry : undefined
}

/**
 * Returns the earliest expiry time of the server's records: `Infinity` if there are none, and `-Infinity` if the first
 * index entry is damaged.
 */
export const nextExpiry = (tx: Attempt, keys: ServerKeys): Effect.Effect<number> => {
  const { begin, end } = Tuple.range([], keys.idempotency.expiries)
  return Effect.map(
    tx.getRange(begin, end, { limit: 1 }),
    ([row]) => row === undefined ? Infinity : decodeExpiry(row.key, keys.idempotency.expiries) ?? -Infinity
  )
}

/**
 * Sets the alarm of a server without timers to the earliest expiry of its records. Returns whether any record has an
 * expiry.
 */
export const setAlarmToNextExpiry = (tx: Attempt, keys: ServerKeys): Effect.Effect<boolean> =>
  Effect.map(allReads([tx.get(keys.alarm), nextExpiry(tx, keys)]), ([bytes, expiry]) => {
    const alarmMillis = decodeAlarm(bytes)
    const next = expiry === Infinity ? undefined : Math.max(0, expiry)
    if (alarmMillis !== next) moveAlarm(tx, keys, alarmMillis, next)
    return next !== undefined
  })

export interface SweepResult {
  readonly sweptCount: number
  /** The expiry time of the next record, or `Infinity`. */
  readonly dueMillis: number
}

/** Deletes up to `MAX_RECORDS_PER_SWEEP` expired records (invariant 5). */
export const sweep = Effect.fnUntraced(function*(
  tx: Attempt,
  keys: ServerKeys
): Effect.fn.Return<SweepResult> {
  const firstExpiry = yield* nextExpiry(tx, keys)
  if (firstExpiry > tx.timeMillis) return { sweptCount: 0, dueMillis: firstExpiry }
  const { begin } = Tuple.range([], keys.idempotency.expiries)
  const scanEnd = Tuple.pack([Math.floor(tx.timeMillis) + 1], keys.idempotency.expiries)
  const due = yield* tx.getRange(begin, scanEnd, { limit: MAX_RECORDS_PER_SWEEP })
  const idempotencyKeys = due.map(({ key }) => decodeIdempotencyKey(key, keys.idempotency.expiries, 1))
  yield* tx.prefetch(() => idempotencyKeys.flatMap((key) => key === undefined ? [] : [recordKey(keys, key)]))
  let deletedCount = 0
  for (const [index, { key: indexKey }] of due.entries()) {
    tx.clear(indexKey)
    const key = idempotencyKeys[index]
    const record = key === undefined ? undefined : yield* read(tx, keys, key)
    if (key === undefined || record === undefined || record._tag === "Open") continue
    if (record.expiryMillis !== decodeExpiry(indexKey, keys.idempotency.expiries)) continue
    clearExpiryAndChunks(tx, keys, key, record)
    tx.clear(recordKey(keys, key))
    if (record._tag === "Done") deletedCount++
  }
  if (deletedCount > 0) tx.add(keys.idempotency.count, Counters.encode(-deletedCount))
  const dueMillis = yield* nextExpiry(tx, keys)
  // Delete the counter together with the last record. The counter is read with a read conflict, so the deletion cannot
  // overwrite a concurrent increment.
  if (dueMillis === Infinity && Counters.decode(yield* tx.get(keys.idempotency.count)) === 0) {
    tx.clear(keys.idempotency.count)
  }
  return { sweptCount: due.length, dueMillis }
})
