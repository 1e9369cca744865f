/**
 * Storage of a server's idempotency records, which make a repeated message take effect only once.
 *
 * For example, a payment commits, its caller times out, and the caller sends it again with the same key. The second
 * message finds the record and gets the stored reply, and the handler does not run again.
 *
 * 1. A record is *open* while its message is being handled, and holds that message's id. It is *done* from the commit
 *    that completes the message until it expires, and holds the reply. It is *free* if the message ended without being
 *    handled. A free record counts as absent, but waiting callers read the error from it.
 * 2. A transaction that handles a message with an idempotency key reads the record with a read conflict, so only one of
 *    two concurrent duplicates is handled. Records contain no versionstamps.
 * 3. Only the message that opened a record can complete it, and only once. A late reply to an earlier message with the
 *    same key changes nothing.
 * 4. Callers that wait for a result watch the record's key. They are not registered or counted.
 * 5. Expired records are deleted in bounded sweeps, in order of expiry. The server's expiry alarm triggers the sweep. That
 *    is a stored time, which the server's `Agenda` keeps together with the count of records.
 * 6. A sweep deletes a record only if the record itself has expired, whatever the index says.
 */
import * as Array from "effect/Array"
import * as Effect from "effect/Effect"
import * as Result from "effect/Result"
import { keyAfter } from "../../../base/encoding/bytes.ts"
import { packValue, unpackValue } from "../../../base/encoding/codec.ts"
import { isBytes } from "../../../base/platform/realms.ts"
import { allReads } from "../../../base/runtime/eager.ts"
import { ServerSpace } from "../../../queue/spaces.ts"
import * as Key from "../../../store/table/key.ts"
import { isTime } from "../../../store/table/limits.ts"
import * as Table from "../../../store/table/table.ts"
import * as Value from "../../../store/table/value.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import type { RowEncoder } from "../../../store/transaction/attempt/overlay.ts"
import * as Chunks from "../../../store/transaction/chunks.ts"
import { signalKey } from "../../../store/watches/watch.ts"
import { openAgenda } from "../agenda/access.ts"
import type { Agenda } from "../agenda/agenda.ts"
import { RecordCount } from "../agenda/row.ts"
import type { ServerKeys } from "../layout.ts"

const FORMAT = 1
const OPEN = 0
const DONE = 1
const FREE = 2

/**
 * Retention of a free record, in milliseconds. It must be longer than a process can be frozen, so that a waiting caller
 * in that process can still read the error.
 */
const FREE_RETENTION_MILLIS = 10 * 60_000

/**
 * Maximum number of open records that are freed when a server terminates. It equals `MAX_WAITING_MARKERS` in
 * `core/client/replyDelivery.ts`.
 */
const MAX_OPEN_RECORDS = 20_000

/** The stored record of an idempotency key. */
export type IdempotencyRecord = OpenRecord | FinishedRecord

interface OpenRecord {
  readonly _tag: "Open"
  /** Identifies the message's tag and payload, so that the use of the same key for a different message is detected. */
  readonly fingerprint: Uint8Array
  /** The id of the message that opened the record. */
  readonly messageId: string
  /** Whether the record was committed in the open state, and is therefore listed in `OpenRecords`. */
  readonly isIndexed: boolean
}

interface FinishedRecord extends Pick<OpenRecord, "fingerprint" | "messageId"> {
  readonly _tag: "Done" | "Free"
  readonly tag: string
  readonly expiryMillis: number
  /** The encoded reply, `"chunked"` if it is stored separately, or `undefined` for a cast. */
  readonly reply: Uint8Array | "chunked" | undefined
}

const encode = (record: IdempotencyRecord): Uint8Array => {
  const { fingerprint, messageId } = record
  if (record._tag === "Open") {
    return packValue([FORMAT, OPEN, fingerprint, messageId, ...record.isIndexed ? [true] : []])
  }
  const { _tag, expiryMillis, reply = null, tag } = record
  return packValue([FORMAT, _tag === "Done" ? DONE : FREE, fingerprint, expiryMillis, tag, reply, messageId])
}

/** Decodes a record. A damaged record is treated as absent. */
export const decode = (bytes: Uint8Array | undefined): IdempotencyRecord | undefined => {
  const data = bytes === undefined ? undefined : Result.getOrUndefined(unpackValue(bytes))
  if (!Array.isArray(data) || data[0] !== FORMAT || !isBytes(data[2])) return undefined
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
    reply: isBytes(reply) || reply === "chunked" ? reply : undefined,
    messageId
  }
}

const idempotencyKey = Key.string("idempotency key")

export const Records = Table.make(ServerSpace, "idem", {
  key: [idempotencyKey],
  value: Value.custom(encode, decode),
  about: "Idempotency records.",
  isHot: true
})

export const LongReplies = Table.make(ServerSpace, "idemChunk", {
  key: [idempotencyKey],
  value: Value.chunked(Value.bytes),
  about: "A reply that is too long for its idempotency record."
})

export const RecordExpiries = Table.make(ServerSpace, "idemExpiry", {
  key: [Key.millis("expiry time"), idempotencyKey],
  value: Value.empty,
  about: "The done and free idempotency records, in order of expiry."
})

export const OpenRecords = Table.make(ServerSpace, "idemOpen", {
  key: [idempotencyKey],
  value: Value.empty,
  about: "The idempotency records whose message awaits a deferred reply or holds the lock."
})

export const recordKey = (keys: ServerKeys, key: string): Uint8Array => Records.of(keys).pack([key])

/** Returns whether a record makes another message with its key a duplicate. */
export const isLive = (record: IdempotencyRecord, nowMillis: number): boolean =>
  record._tag === "Open" || (record._tag === "Done" && record.expiryMillis > nowMillis)

/** Reads the record of an idempotency key, with a read conflict, so that only one of two duplicates commits. */
export const read = (tx: Attempt, keys: ServerKeys, key: string): Effect.Effect<IdempotencyRecord | undefined> =>
  readAt(tx, recordKey(keys, key))

/** Like `read`, for the result of `recordKey`. */
export const readAt = (tx: Attempt, storeKey: Uint8Array): Effect.Effect<IdempotencyRecord | undefined> => {
  const opened = tx.writtenRow(storeKey, OPEN_ENCODER)
  return opened === undefined ? Effect.mapEager(tx.get(storeKey), decode) : Effect.succeed(opened)
}

/** Returns the reply of a record, reading its chunks if necessary. */
export const readReply = (tx: Attempt, keys: ServerKeys, key: string, record: FinishedRecord) =>
  record.reply === "chunked"
    ? Effect.map(LongReplies.of(keys).get(tx, [key]), (reply) => reply ?? new Uint8Array(0))
    : Effect.succeed(record.reply)

/** The most that the other fields and the MessagePack headers add to the fingerprint and the id of an open record. */
const OPEN_OVERHEAD_BYTES = 16

/** Most records are completed by the transaction that opens them, so their open form is never encoded. */
const OPEN_ENCODER: RowEncoder<OpenRecord> = {
  encode,
  maxBytes: ({ fingerprint, messageId }) => OPEN_OVERHEAD_BYTES + fingerprint.length + Buffer.byteLength(messageId)
}

/** Opens a record for a message. `previous` is the expired or free record that it replaces, if any. */
export const open = (
  agenda: Agenda,
  keys: ServerKeys,
  { fingerprint, key, messageId, storeKey }: Pick<OpenRecord, "fingerprint" | "messageId"> & {
    readonly key: string
    readonly storeKey: Uint8Array
  },
  previous: IdempotencyRecord | undefined
): void => {
  const { tx } = agenda
  if (previous !== undefined && previous._tag !== "Open") clearExpiryAndChunks(tx, keys, key, previous)
  if (previous?._tag !== "Done") agenda.addRecords(1)
  tx.setRow(storeKey, { _tag: "Open", fingerprint, messageId, isIndexed: false }, OPEN_ENCODER)
}

/** Deletes the expiry index entry and the reply chunks of a done or free record. */
const clearExpiryAndChunks = (tx: Attempt, keys: ServerKeys, key: string, { expiryMillis, reply }: FinishedRecord) => {
  RecordExpiries.of(keys).clear(tx, [expiryMillis, key])
  if (reply === "chunked") LongReplies.of(keys).clear(tx, [key])
}

/** Keeps a record open after its message's handler has returned. A later transaction completes or frees it. */
export const leaveOpen = (tx: Attempt, keys: ServerKeys, key: string, messageId: string): Effect.Effect<void> =>
  Effect.map(read(tx, keys, key), (record) => {
    if (record?._tag !== "Open" || record.messageId !== messageId || record.isIndexed) return
    Records.of(keys).set(tx, [key], { ...record, isIndexed: true })
    OpenRecords.of(keys).set(tx, [key], null)
  })

/** The result of a message with an idempotency key. */
export interface MessageResult {
  readonly key: string
  readonly messageId: string
  readonly tag: string
  /** The encoded reply, or `undefined` for a cast. */
  readonly reply: Uint8Array | undefined
  /** The result of `recordKey`, if the caller has it. */
  readonly storeKey?: Uint8Array | undefined
}

/** Marks the record of a handled message as done, if it is open for this message. */
export const complete = (
  tx: Attempt,
  { idempotencyRetentionMillis }: { readonly idempotencyRetentionMillis: number },
  keys: ServerKeys,
  result: MessageResult
): Effect.Effect<void> => finish(tx, keys, result, "Done", idempotencyRetentionMillis)

/** Frees the record of a message that ended without being handled. `result.reply` is the error for waiting callers. */
export const free = (tx: Attempt, keys: ServerKeys, result: MessageResult): Effect.Effect<void> =>
  finish(tx, keys, result, "Free", FREE_RETENTION_MILLIS)

const finish = (
  tx: Attempt,
  keys: ServerKeys,
  { key, messageId, reply, storeKey = recordKey(keys, key), tag }: MessageResult,
  _tag: "Done" | "Free",
  retentionMillis: number
): Effect.Effect<void> =>
  Effect.flatMapEager(readAt(tx, storeKey), (record) => {
    // The handler may have completed its own record with `replyTo`.
    if (record?._tag !== "Open" || record.messageId !== messageId) return Effect.void
    const expiryMillis = Math.ceil(tx.timeMillis + retentionMillis)
    const isChunked = reply !== undefined && reply.length > Chunks.CHUNK_BYTES
    const { fingerprint } = record
    tx.set(storeKey, encode({ _tag, fingerprint, expiryMillis, tag, reply: isChunked ? "chunked" : reply, messageId }))
    signalKey(tx.keyspace, tx, storeKey)
    if (isChunked) LongReplies.of(keys).set(tx, [key], reply)
    if (record.isIndexed) OpenRecords.of(keys).clear(tx, [key])
    RecordExpiries.of(keys).set(tx, [expiryMillis, key], null)
    return Effect.mapEager(openAgenda(tx, keys), (agenda) => {
      if (_tag === "Free") agenda.addRecords(-1)
      agenda.ensureExpiryDueBy(expiryMillis)
    })
  })

/** Frees all open records of a terminating server, whose pending messages will never get a reply. */
export const freeOpen = Effect.fnUntraced(function*(
  tx: Attempt,
  keys: ServerKeys,
  reply: Uint8Array
) {
  for (const row of yield* OpenRecords.of(keys).range(tx, { limit: MAX_OPEN_RECORDS })) {
    const key = row.key?.[0]
    const record = key === undefined ? undefined : yield* read(tx, keys, key)
    if (key === undefined || record?._tag !== "Open") tx.clear(row.rawKey)
    else yield* free(tx, keys, { key, messageId: record.messageId, tag: "", reply })
  }
})

/** A damaged entry counts as expired, so that it does not hide the others. */
const expiryOf = (entry: Table.Row<readonly [number, string], null> | undefined): number =>
  entry === undefined ? Infinity : entry.key?.[0] ?? 0

/** Returns the earliest expiry time of the server's records, or `Infinity`. */
export const nextExpiry = (tx: Attempt, keys: ServerKeys): Effect.Effect<number> =>
  Effect.map(RecordExpiries.of(keys).range(tx, { limit: 1 }), ([first]) => expiryOf(first))

/** Deletes the alarm of a server without timers, and sets its expiry alarm to the earliest expiry of its records. */
export const setAlarmToNextExpiry = (tx: Attempt, keys: ServerKeys): Effect.Effect<void> =>
  Effect.flatMap(allReads([openAgenda(tx, keys), nextExpiry(tx, keys)]), ([agenda, expiry]) => {
    agenda.setAlarm(Infinity)
    agenda.setExpiry(Math.max(0, expiry))
    return agenda.packIfUnused()
  })

export interface SweepResult {
  readonly sweptCount: number
  /** The expiry time of the next row, or `Infinity`. */
  readonly dueMillis: number
}

/** Deletes up to `limit` expired records, in two round trips. */
export const sweep = Effect.fnUntracedEager(function*(
  tx: Attempt,
  keys: ServerKeys,
  limit: number
): Effect.fn.Return<SweepResult> {
  const [agenda, entries] = yield* allReads([
    openAgenda(tx, keys),
    RecordExpiries.of(keys).range(tx, { limit: limit + 1 })
  ])
  const expired = Array.takeWhile(entries.slice(0, limit), (entry) => expiryOf(entry) <= tx.timeMillis)
  const named = expired.flatMap(({ key }) => key ? { key: key[1], storeKey: recordKey(keys, key[1]) } : [])
  yield* tx.prefetch(() => named.map(({ storeKey }) => storeKey))
  let doneCount = 0
  for (const { key, storeKey } of named) {
    const record = yield* readAt(tx, storeKey)
    if (record === undefined || record._tag === "Open" || record.expiryMillis > tx.timeMillis) continue
    tx.clear(storeKey)
    if (record.reply === "chunked") LongReplies.of(keys).clear(tx, [key])
    if (record._tag === "Done") doneCount++
  }
  // The entries are adjacent, so one write clears them. A single key is cheaper to clear than a range.
  if (expired.length === 1) tx.clear(expired[0]!.rawKey)
  else if (expired.length > 1) tx.clearRange(expired[0]!.rawKey, keyAfter(expired.at(-1)!.rawKey))
  if (doneCount > 0) agenda.addRecords(-doneCount)
  const dueMillis = expiryOf(entries[expired.length])
  // A split agenda keeps the count of records in a row of its own. Delete that counter with the last record. The
  // counter is read with a read conflict, so the deletion cannot overwrite a concurrent increment.
  if (dueMillis === Infinity && agenda.isSplit) {
    const count = RecordCount.of(keys)
    const remaining = (yield* count.get(tx, [])) ?? 0
    if (remaining === 0) count.clear(tx, [])
  }
  return { sweptCount: expired.length, dueMillis }
})
