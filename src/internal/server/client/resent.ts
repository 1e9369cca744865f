/**
 * Recognizes a resent message in its sender's process, so that it needs neither queue capacity nor the server's turn
 * (rules K1, K2).
 *
 * 1. The lookup precedes the enqueue, and a call that gets its stored reply is not enqueued. A copy in the queue could
 *    outlive the record and take effect a second time.
 * 2. Only the process that handles a message rejects a reused key, because the sender may have another version of the
 *    schema (rule K3). A message whose fingerprint differs here is sent as usual.
 * 3. A call whose original is in progress is enqueued, and its caller also watches the record. A message ahead of it in
 *    the queue, such as the next one that locks, therefore does not delay the stored reply.
 */
import * as Effect from "effect/Effect"
import * as Result from "effect/Result"
import type { BackendError } from "../../../BackendError.ts"
import { equalsBytes } from "../../../Tuple.ts"
import { getCodec } from "../../encoding/codec.ts"
import * as Envelopes from "../../queue/envelope.ts"
import type { Attempt } from "../../transaction/attempt.ts"
import { waitUntil } from "../../transaction/watchLoop.ts"
import type { Message } from "../definition/model.ts"
import * as IdempotencyRecords from "../storage/idempotencyRecords.ts"
import { computeFingerprint } from "./fingerprint.ts"
import * as Replies from "./replyCodec.ts"
import type { ClientTarget, Recipient } from "./target.ts"

/** Rejects the enqueue of a resent message. For a call, `reply` is the stored reply or `Replies.inProgress`. */
export interface Resent {
  readonly _tag: "Resent"
  readonly reply: Uint8Array | undefined
}

/** Looks for an earlier message with the same key, tag and payload. `payload` is encoded. */
export const findOriginal = (
  tx: Attempt,
  { definition, keys }: Recipient,
  { key, payload, tag }: Pick<Envelopes.Envelope, "key" | "payload" | "tag">
): Effect.Effect<Resent | undefined> =>
  key === undefined ? Effect.undefined : Effect.flatMapEager(
    tx.get(IdempotencyRecords.recordKey(keys, key), true),
    (bytes): Effect.Effect<Resent | undefined> => {
      const record = IdempotencyRecords.decode(bytes)
      if (record === undefined || !IdempotencyRecords.isLive(record, tx.timeMillis)) return Effect.undefined
      const message = definition.messages.get(tag)!
      const decoded = message.payload === undefined
        ? Result.succeed(undefined)
        : getCodec(message.payload).decode(payload)
      const isSame = Result.isSuccess(decoded) &&
        equalsBytes(record.fingerprint, computeFingerprint(message, decoded.success, payload))
      if (!isSame) return Effect.undefined
      return record._tag === "Open"
        ? Effect.succeed({ _tag: "Resent", reply: Replies.inProgress })
        : Effect.map(IdempotencyRecords.readReply(tx, keys, key, record), (reply) => ({ _tag: "Resent", reply }))
    }
  )

/** Waits until the original of a call has a stored reply (invariant 3). `data` is the encoded payload. */
export const awaitStoredReply = (
  server: ClientTarget,
  { data, key, message }: { readonly message: Message; readonly data: unknown; readonly key?: string | undefined }
): Effect.Effect<Uint8Array, BackendError> =>
  waitUntil(server.tenant, IdempotencyRecords.recordKey(server.keys, key!), (tx) =>
    Effect.map(
      findOriginal(tx, server, { key, payload: data, tag: message.tag }),
      (original) => original?.reply === Replies.inProgress ? undefined : original?.reply
    ))

/** Returns the encoded casts that are not resent. */
export const withoutResent = (
  tx: Attempt,
  server: Recipient,
  items: ReadonlyArray<Uint8Array>
): Effect.Effect<ReadonlyArray<Uint8Array>> => {
  const envelopes = items.map((item) => Result.getOrThrow(Envelopes.decode(item)))
  const recordKeys = () =>
    envelopes.flatMap(({ key }) => key === undefined ? [] : [IdempotencyRecords.recordKey(server.keys, key)])
  return Effect.map(
    Effect.flatMap(tx.prefetch(recordKeys), () => Effect.forEach(envelopes, (cast) => findOriginal(tx, server, cast))),
    (originals) => items.filter((_, index) => originals[index] === undefined)
  )
}
