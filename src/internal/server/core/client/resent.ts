/**
 * Recognizes a resent message before it is enqueued: one with the same idempotency key and the same fingerprint (a hash
 * of tag and payload) as an earlier message, its original. Otherwise a caller who retries after a timeout could get
 * `QueueFull`, or wait behind a long queue, for a message that has already taken effect.
 *
 * An original that has been handled is found by its idempotency record. If the queue has a limit, one that is still
 * queued is found in the index of queued keys, which maps idempotency keys to fingerprints.
 *
 * 1. The lookup precedes the enqueue, and a call that gets its stored reply is not enqueued. A copy in the queue could
 *    outlive the record and take effect a second time.
 * 2. Only the process that handles a message rejects a reused key, because the sender may have another version of the
 *    schema. A message whose fingerprint differs here is sent as usual.
 * 3. A message whose original is queued or in progress is not enqueued either. A caller waits for the original instead.
 * 4. A queued cast that can expire is not an original, because the sender of a copy would be told of success, and
 *    neither cast would run if the first expired.
 */
import * as Effect from "effect/Effect"
import * as Result from "effect/Result"
import type { BackendError } from "../../../../BackendError.ts"
import { getCodec } from "../../../base/encoding/codec.ts"
import { allReads } from "../../../base/runtime/eager.ts"
import type { Envelope } from "../../../queue/envelope.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import { waitUntil } from "../../../store/watches/watchLoop.ts"
import type { SendTerms } from "../../definition/model/model.ts"
import { computeFingerprint, isSameMessage } from "../../storage/idempotency/fingerprint.ts"
import { queuedKey } from "../../storage/idempotency/queuedKeys.ts"
import { decodeRecord } from "../../storage/idempotency/recordCodec.ts"
import * as IdempotencyRecords from "../../storage/idempotency/records.ts"
import type { ClientTarget, Recipient } from "../../storage/layout/target.ts"
import * as Replies from "../replies/replyCodec.ts"

/** A message with its encoded payload. */
export type Outgoing = Pick<Envelope, "key" | "payload" | "tag" | "expiresMillis">

/** Rejects the enqueue of a resent message. */
export interface Resent {
  readonly _tag: "Resent"
  /** The stored reply of a call or `Replies.inProgress`. It is `undefined` while the original is queued. */
  readonly reply: Uint8Array | undefined
}

const hasLimit = ({ definition }: Recipient): boolean => definition.maxQueueLength < Infinity

/** Returns whether a message gets an entry in the index of queued keys. */
export const isKeyIndexed = (server: Recipient, tag: string, { expiresMillis, key }: SendTerms): boolean => {
  if (key === undefined || !hasLimit(server)) return false
  // If a cast expired, the copies that were acknowledged because of its entry would be lost with it.
  return expiresMillis === undefined || server.definition.messages.get(tag)!.kind === "call"
}

/** Returns the keys that `findOriginal` reads. The first is the idempotency record. */
export const lookupKeys = (server: Recipient, key: string | undefined): Array<Uint8Array> => {
  if (key === undefined) return []
  const recordKey = IdempotencyRecords.recordKey(server.keys, key)
  return hasLimit(server) ? [recordKey, queuedKey(server.keys, key)] : [recordKey]
}

const fingerprintOf = ({ definition }: Recipient, { payload, tag }: Outgoing): Uint8Array => {
  const message = definition.messages.get(tag)!
  const decoded = message.payload && getCodec(message.payload).decode(payload)
  // A payload that cannot be decoded matches no record.
  return decoded !== undefined && Result.isFailure(decoded)
    ? new Uint8Array(0)
    : computeFingerprint(message, decoded?.success, payload)
}

const matches = (server: Recipient, message: Outgoing, fingerprint: Uint8Array): boolean =>
  fingerprint.length > 0 && isSameMessage(fingerprint, fingerprintOf(server, message))

/** Looks for an earlier message with the same key, tag and payload. */
export const findOriginal = (tx: Attempt, server: Recipient, message: Outgoing): Effect.Effect<Resent | undefined> => {
  const { key } = message
  if (key === undefined) return Effect.undefined
  const reads = allReads(lookupKeys(server, key).map((storeKey) => tx.get(storeKey, "snapshot")))
  return Effect.flatMapEager(reads, ([bytes, queued]): Effect.Effect<Resent | undefined> => {
    const record = decodeRecord(bytes)
    if (record === undefined || !IdempotencyRecords.isLive(record, tx.timeMillis)) {
      const isOriginalQueued = queued !== undefined && matches(server, message, queued)
      return Effect.succeed(isOriginalQueued ? { _tag: "Resent", reply: undefined } : undefined)
    }
    if (!matches(server, message, record.fingerprint)) return Effect.undefined
    if (record._tag === "Open") return Effect.succeed({ _tag: "Resent", reply: Replies.inProgress })
    const storedReply = IdempotencyRecords.readReply(tx, server.keys, key, record)
    return Effect.map(storedReply, (reply) => ({ _tag: "Resent", reply: reply ?? Replies.keyReused(key) }))
  })
}

/** Records the idempotency key of a message that this transaction enqueues, unless a queued message has that key. */
export const markQueued = (tx: Attempt, server: Recipient, message: Outgoing): Effect.Effect<void> => {
  if (!isKeyIndexed(server, message.tag, message)) return Effect.void
  const storeKey = queuedKey(server.keys, message.key!)
  return Effect.mapEager(tx.get(storeKey, "snapshot"), (queued) => {
    if (queued === undefined) tx.set(storeKey, fingerprintOf(server, message))
  })
}

/** Returns the casts that are not resent. A repetition within `casts` counts as resent. */
export const withoutResent = Effect.fnUntracedEager(function*<Cast extends Outgoing>(
  tx: Attempt,
  server: Recipient,
  casts: ReadonlyArray<Cast>
) {
  const result: Array<Cast> = []
  const firstByKey = new Map<string, Cast>()
  for (const cast of casts) {
    if (cast.key !== undefined) {
      const first = firstByKey.get(cast.key)
      if (first !== undefined && matches(server, cast, fingerprintOf(server, first))) continue
      if (first === undefined && cast.expiresMillis === undefined) firstByKey.set(cast.key, cast)
      if ((yield* findOriginal(tx, server, cast)) !== undefined) continue
    }
    result.push(cast)
  }
  return result
})

/** Waits until the queued message with an idempotency key has left the queue. */
export const awaitDequeue = ({ keys, tenant }: ClientTarget, key: string): Effect.Effect<true, BackendError> => {
  const storeKey = queuedKey(keys, key)
  const checkDequeued = (tx: Attempt) => Effect.map(tx.get(storeKey), (entry) => entry === undefined ? true : undefined)
  return waitUntil(tenant, storeKey, checkDequeued)
}
