/**
 * The keys of a server's messages: what makes a message that is sent again take effect once.
 *
 * ```
 * <server> "key" <key>             what became of the message with this key
 *          "keyRest" <key> <i>     the rest of an answer that is longer than a piece
 *          "keyEnd" <millis> <key> when a row is kept no longer
 *          "keyOpen" <key>         messages that were handled and are not answered yet, or are under the lock
 *          "keys"                  how many rows count
 * ```
 *
 * 1. A row is *open* while its message is being handled: it names the message. It is *done* from the commit that settles it
 *    on, with the answer, until its time. It is *free* when its message ended without being handled: as good as none, but
 *    those who waited find the error there.
 * 2. Whoever handles a message with a key reads its row for conflict, so of two one is handled. A row holds no versionstamp.
 * 3. Only the message that opened a row settles it, once: a late answer to an earlier message with the key changes nothing.
 * 4. A change of a row is the bell of those who wait with it; nobody counts them.
 * 5. Rows go in bounded passes, in the order of their ends. Of a hosted server the index wakes it for that.
 */
import * as Effect from "effect/Effect"
import * as Result from "effect/Result"
import * as Tuple from "../../../Tuple.ts"
import * as Bytes from "../../encoding/bytes.ts"
import { packValue, unpackValue } from "../../encoding/codec.ts"
import * as Counters from "../../encoding/counters.ts"
import { allReads } from "../../runtime/eager.ts"
import { isCount, isTime, CHUNK_BYTES } from "../../tenant/limits.ts"
import type { Attempt } from "../../transaction/attempt.ts"
import { signalKey } from "../../transaction/watch.ts"
import type { ServerKeys } from "./layout.ts"
import { decodeAlarm, moveAlarm } from "./alarmIndex.ts"

const FORMAT = 1
const OPEN = 0
const DONE = 1
const FREE = 2

/** For so long whoever waited finds the error of a message that was not handled: longer than a process stands still. */
const FREE_RETENTION_MILLIS = 10 * 60_000

/** Rows that one pass takes away: few enough that timers and sockets get their turn. */
const MAX_RECORDS_PER_SWEEP = 100

/** Open keys of one server that ends: as many as calls that are left open. */
const MAX_OPEN_RECORDS = 20_000

/** What the store has of a key (1). */
export type IdempotencyRecord =
  | {
    readonly _tag: "Open"
    readonly fingerprint: Uint8Array
    readonly messageId: string
    /** Whether it was left open by a commit: then it stands among the open ones. */
    readonly isIndexed: boolean
  }
  | {
    readonly _tag: "Done" | "Free"
    readonly fingerprint: Uint8Array
    readonly tag: string
    readonly expiryMillis: number
    /** The bytes of the answer, without its rest; `undefined` of a cast. */
    readonly reply: Uint8Array | undefined
    /** How many more pieces it has. */
    readonly extraChunks: number
    /** The message that it was opened for. */
    readonly messageId: string
  }

export const recordKey = (keys: ServerKeys, key: string): Uint8Array => Tuple.pack([key], keys.idempotency.records)

const chunkKey = (keys: ServerKeys, key: string, index: number): Uint8Array => Tuple.pack([key, index], keys.idempotency.chunks)

const expiryKey = (keys: ServerKeys, expiryMillis: number, key: string): Uint8Array =>
  Tuple.pack([expiryMillis, key], keys.idempotency.expiries)

const openIndexKey = (keys: ServerKeys, key: string): Uint8Array => Tuple.pack([key], keys.idempotency.open)

/** What the bytes of a row say; what cannot be read says that there is none. */
export const decode = (bytes: Uint8Array | undefined): IdempotencyRecord | undefined => {
  const data = bytes === undefined ? undefined : Result.getOrUndefined(unpackValue(bytes))
  if (!Array.isArray(data) || data[0] !== FORMAT || !(data[2] instanceof Uint8Array)) return undefined
  const [, kind, fingerprint, ...fields] = data as [unknown, unknown, Uint8Array, ...Array<unknown>]
  if (kind === OPEN) {
    return typeof fields[0] === "string" ? { _tag: "Open", fingerprint, messageId: fields[0], isIndexed: fields[1] === true } : undefined
  }
  if (kind !== DONE && kind !== FREE) return undefined
  const [expiryMillis, tag, reply, extraChunks, messageId] = fields
  if (!isTime(expiryMillis) || typeof tag !== "string" || !isCount(extraChunks) || typeof messageId !== "string") return undefined
  return {
    _tag: kind === DONE ? "Done" : "Free",
    fingerprint,
    expiryMillis,
    tag,
    reply: reply instanceof Uint8Array ? reply : undefined,
    extraChunks,
    messageId
  }
}

/** The row of a key, read for conflict (2). */
export const read = (tx: Attempt, keys: ServerKeys, key: string): Effect.Effect<IdempotencyRecord | undefined> =>
  Effect.map(tx.get(recordKey(keys, key)), decode)

/** The whole answer of a row. */
export const readReply = (
  tx: Attempt,
  keys: ServerKeys,
  key: string,
  record: Extract<IdempotencyRecord, { readonly _tag: "Done" | "Free" }>
): Effect.Effect<Uint8Array | undefined> => {
  if (record.reply === undefined || record.extraChunks === 0) return Effect.succeed(record.reply)
  const { begin, end } = Tuple.range([key], keys.idempotency.chunks)
  return Effect.map(
    tx.getRange(begin, end),
    (rows) => Bytes.concatAll([record.reply!, ...rows.map(({ value }) => value)])
  )
}

const write = (tx: Attempt, keys: ServerKeys, key: string, data: ReadonlyArray<unknown>): void => {
  const storeKey = recordKey(keys, key)
  tx.set(storeKey, packValue([FORMAT, ...data]))
  signalKey(tx.keyspace, tx, storeKey)
}

/** Opens a key for a message; `before` is the row that it had, whose time was over, or that was free. */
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

/** Takes away what belongs to a row that had an end. */
const clearExpiryAndChunks = (
  tx: Attempt,
  keys: ServerKeys,
  key: string,
  { expiryMillis, extraChunks }: Extract<IdempotencyRecord, { readonly _tag: "Done" | "Free" }>
): void => {
  tx.clear(expiryKey(keys, expiryMillis, key))
  for (let index = 0; index < extraChunks; index++) tx.clear(chunkKey(keys, key, index))
}

/** Leaves a key open at the end of its message's handling: somebody settles it later, or frees it. */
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

/** What a key's message came to. */
export interface MessageResult {
  readonly key: string
  /** The message's id. */
  readonly messageId: string
  readonly tag: string
  /** `undefined` of a cast. */
  readonly reply: Uint8Array | undefined
}

/** Settles the key of a message that was handled (3). Succeeds with when its row ends, if it was this message's to settle. */
export const complete = (
  tx: Attempt,
  { idempotencyRetentionMillis }: { readonly idempotencyRetentionMillis: number },
  keys: ServerKeys,
  result: MessageResult
): Effect.Effect<number | undefined> => finish(tx, keys, result, DONE, idempotencyRetentionMillis)

/** Frees the key of a message that ended without being handled; `end.answer` is the error for those who wait. */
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
  const bytes = reply ?? new Uint8Array(0)
  const extraChunks = Math.max(0, Math.ceil(bytes.length / CHUNK_BYTES) - 1)
  const firstChunk = reply === undefined ? null : Bytes.part(bytes, 0, CHUNK_BYTES)
  write(tx, keys, key, [kind, record.fingerprint, expiryMillis, tag, firstChunk, extraChunks, messageId])
  for (let i = 0; i < extraChunks; i++) {
    tx.set(chunkKey(keys, key, i), Bytes.part(bytes, (i + 1) * CHUNK_BYTES, (i + 2) * CHUNK_BYTES))
  }
  if (record.isIndexed) tx.clear(openIndexKey(keys, key))
  tx.set(expiryKey(keys, expiryMillis, key), new Uint8Array(0))
  if (kind === FREE) tx.add(keys.idempotency.count, Counters.MINUS_ONE)
  if (keys.isHosted) yield* advanceAlarm(tx, keys, expiryMillis)
  return expiryMillis
})

/** Lets the index wake a hosted server by the end of a row (5). */
const advanceAlarm = (tx: Attempt, keys: ServerKeys, expiryMillis: number): Effect.Effect<void> =>
  Effect.map(tx.get(keys.alarm), (bytes) => {
    const alarmMillis = decodeAlarm(bytes)
    if (alarmMillis === undefined || expiryMillis < alarmMillis) moveAlarm(tx, keys, alarmMillis, expiryMillis)
  })

/** Frees all keys that are open: of a server that ends, whose messages nobody will answer. */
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
  const key = Result.getOrUndefined(Tuple.unpackResult(bytes, prefix.length))?.[position]
  return typeof key === "string" ? key : undefined
}

const decodeExpiry = (bytes: Uint8Array, prefix: Uint8Array): number | undefined => {
  const expiry = Result.getOrUndefined(Tuple.unpackResult(bytes, prefix.length))?.[0]
  return isTime(expiry) ? expiry : undefined
}

/** When the first row ends; `Infinity` where there is none. */
export const nextExpiry = (tx: Attempt, keys: ServerKeys): Effect.Effect<number> => {
  const { begin, end } = Tuple.range([], keys.idempotency.expiries)
  return Effect.map(
    tx.getRange(begin, end, { limit: 1 }),
    ([row]) => row === undefined ? Infinity : decodeExpiry(row.key, keys.idempotency.expiries) ?? -Infinity
  )
}

/** Sets the wake-up of a server without timers to the expiry of its first record. Succeeds with whether it has one. */
export const setAlarmToNextExpiry = (tx: Attempt, keys: ServerKeys): Effect.Effect<boolean> =>
  Effect.map(allReads([tx.get(keys.alarm), nextExpiry(tx, keys)]), ([bytes, expiry]) => {
    const alarmMillis = decodeAlarm(bytes)
    const next = expiry === Infinity ? undefined : Math.max(0, expiry)
    if (alarmMillis !== next) moveAlarm(tx, keys, alarmMillis, next)
    return next !== undefined
  })

/** What a look at the ends of rows came to. */
export interface SweepResult {
  readonly sweptCount: number
  /** When there will be something to take away. */
  readonly dueMillis: number
}

/** Takes rows away whose time is over, as many as one pass may (5). */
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
  if (deletedCount > 0) tx.add(keys.idempotency.count, Counters.amountBytes(-deletedCount))
  const dueMillis = yield* nextExpiry(tx, keys)
  // the last one leaves nothing; read for conflict, so that nobody's key is forgotten
  if (dueMillis === Infinity && Counters.read(yield* tx.get(keys.idempotency.count)) === 0) tx.clear(keys.idempotency.count)
  return { sweptCount: due.length, dueMillis }
})
