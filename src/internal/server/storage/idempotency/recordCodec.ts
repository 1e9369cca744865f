/**
 * The stored form of an idempotency record. `records.ts` describes its states, and when they change.
 *
 * A record is a MessagePack array. Its last fields are stored only as far as they are set, and a release that does not
 * know them ignores them.
 */
import * as Result from "effect/Result"
import { packValue, unpackValue } from "../../../base/encoding/codec.ts"
import { isBytes } from "../../../base/platform/realms.ts"
import { isTime } from "../../../store/table/limits.ts"

const FORMAT = 1
const OPEN = 0
const DONE = 1
const FREE = 2

/** The stored record of an idempotency key. */
export type IdempotencyRecord = OpenRecord | FinishedRecord

export interface OpenRecord {
  readonly _tag: "Open"
  /** Identifies the message's tag and payload, so that the use of the same key for a different message is detected. */
  readonly fingerprint: Uint8Array
  /** The id of the message that opened the record. */
  readonly messageId: string
  /** Whether the record was committed in the open state, and is therefore listed in `OpenRecords`. */
  readonly isIndexed: boolean
  /**
   * The definition's retention, if the message has taken the lock and has no result yet. It is stored because an
   * operator's tools can end that message, and do not have the definition.
   */
  readonly lockRetentionMillis?: number | undefined
  /** Whether such a message has been handled, so that only its reply is missing. Otherwise it will still run. */
  readonly isDeferred?: boolean | undefined
}

export interface FinishedRecord extends Pick<OpenRecord, "fingerprint" | "messageId" | "lockRetentionMillis"> {
  readonly _tag: "Done" | "Free"
  readonly tag: string
  /** The end of the retention. A message that is sent from this time on is not a duplicate. */
  readonly expiryMillis: number
  /** The time of the record's entry in the expiry index. It is `expiryMillis`, unless the removal was postponed. */
  readonly removalMillis: number
  /** The encoded reply, `"chunked"` if it is stored separately, or `undefined` for a cast that was handled. */
  readonly reply: Uint8Array | "chunked" | undefined
}

export const encodeRecord = (record: IdempotencyRecord): Uint8Array => {
  const { fingerprint, lockRetentionMillis, messageId } = record
  if (record._tag === "Open") {
    const lock = lockRetentionMillis === undefined ? [] : [lockRetentionMillis, record.isDeferred === true]
    return packValue([FORMAT, OPEN, fingerprint, messageId, ...record.isIndexed ? [true, ...lock] : []])
  }
  const { _tag, expiryMillis, removalMillis, reply = null, tag } = record
  const fields = [FORMAT, _tag === "Done" ? DONE : FREE, fingerprint, removalMillis, tag, reply, messageId]
  if (lockRetentionMillis !== undefined) return packValue([...fields, expiryMillis, lockRetentionMillis])
  return packValue(expiryMillis === removalMillis ? fields : [...fields, expiryMillis])
}

const decodeRetention = (value: unknown): number | undefined => isTime(value) && value > 0 ? value : undefined

/** Decodes a record. A damaged record is treated as absent. */
export const decodeRecord = (bytes: Uint8Array | undefined): IdempotencyRecord | undefined => {
  const data = bytes === undefined ? undefined : Result.getOrUndefined(unpackValue(bytes))
  if (!Array.isArray(data) || data[0] !== FORMAT || !isBytes(data[2])) return undefined
  const [, kind, fingerprint, ...fields] = data as [unknown, unknown, Uint8Array, ...Array<unknown>]
  if (kind === OPEN) {
    const [messageId, isIndexed, retention, isDeferred] = fields
    if (typeof messageId !== "string") return undefined
    return {
      _tag: "Open",
      fingerprint,
      messageId,
      isIndexed: isIndexed === true,
      lockRetentionMillis: decodeRetention(retention),
      isDeferred: isDeferred === true
    }
  }
  if (kind !== DONE && kind !== FREE) return undefined
  const [removalMillis, tag, reply, messageId, expiryMillis = removalMillis, retention] = fields
  if (!isTime(removalMillis) || !isTime(expiryMillis)) return undefined
  if (typeof tag !== "string" || typeof messageId !== "string") return undefined
  return {
    _tag: kind === DONE ? "Done" : "Free",
    fingerprint,
    expiryMillis,
    removalMillis,
    tag,
    reply: isBytes(reply) || reply === "chunked" ? reply : undefined,
    messageId,
    lockRetentionMillis: decodeRetention(retention)
  }
}
