/**
 * Messages with a key, where they are handled: each takes effect once (rules K1 to K5; what the rows say is in
 * `kept/keyed.ts`).
 *
 * 1. Who handles a message reads the row of its key first. One that has been handled is answered with what was kept; one
 *    whose first message is under way is told to wait with it; one that means something else is refused. None of these is
 *    handled.
 * 2. What is handled opens the row, and settles it with the answer: in the same transaction, or, where the answer comes
 *    later, by `replyTo` or the commit that ends the lock.
 * 3. A server that is started remembers in its head that it has met keys. One that is hosted is woken by the ends of rows.
 */
import * as Effect from "effect/Effect"
import * as Tuple from "../../../Tuple.ts"
import type { Envelope } from "../../queue/envelope.ts"
import * as Queue from "../../queue/queue.ts"
import { logWarning } from "../../telemetry/logging.ts"
import type { Attempt } from "../../transaction/attempt.ts"
import * as Replies from "../client/replyCodec.ts"
import type { ServerInstance } from "../dispatch/instance.ts"
import type { HandlerResult, IncomingMessage } from "../dispatch/invoke.ts"
import * as IdempotencyRecords from "../storage/idempotencyRecords.ts"
import { computeFingerprint } from "./fingerprint.ts"

/** A message with its key. */
export type IdempotentMessage = Omit<IncomingMessage, "id"> & { readonly key: string }

/** What the key of a message says of it (1). */
export type DeduplicationResult =
  /** It is to be handled; its row is open now. */
  | { readonly _tag: "Fresh" }
  /** It is not handled; a call has this answer. */
  | { readonly _tag: "Duplicate"; readonly reply: Uint8Array }
  /** There is no place for another key. */
  | { readonly _tag: "TooManyKeys" }

const FRESH: DeduplicationResult = { _tag: "Fresh" }

/** Looks at the key of a message that is about to be handled, and opens it if it is to be (1, 2). */
export const deduplicate = Effect.fnUntraced(function*(
  server: ServerInstance,
  tx: Attempt,
  input: IdempotentMessage,
  id: string,
  encodedPayload: unknown
): Effect.fn.Return<DeduplicationResult> {
  const { definition, keys } = server
  const { key, message } = input
  const record = yield* IdempotencyRecords.read(tx, keys, key)
  const fingerprint = computeFingerprint(message, input.payload, encodedPayload)
  // under a lock that was broken, also where it was answered before: its handling has not ended
  if (record !== undefined && record._tag !== "Free" && record.messageId === id) return FRESH
  const isLive = record?._tag === "Open" || record?._tag === "Done" && record.expiryMillis > tx.timeMillis
  if (isLive) {
    if (!Tuple.equalsBytes(record.fingerprint, fingerprint)) {
      if (message.kind !== "call") {
        yield* logWarning(
          `${server.name}: "${message.tag}" is dropped: its key ${JSON.stringify(key)} belongs to another`
        )
      }
      return { _tag: "Duplicate", reply: Replies.keyReused(key) }
    }
    if (record._tag === "Open") return { _tag: "Duplicate", reply: Replies.inProgress }
    const reply = yield* IdempotencyRecords.readReply(tx, keys, key, record)
    return { _tag: "Duplicate", reply: reply ?? Replies.keyReused(key) }
  }
  const addsRecord = record?._tag !== "Done"
  if (addsRecord && (yield* Queue.count(tx, keys.idempotency.count)) >= definition.maxIdempotencyKeys) return { _tag: "TooManyKeys" }
  IdempotencyRecords.open(tx, keys, key, id, fingerprint, record)
  return FRESH
})

/** Says what the handling of a message came to: its row is settled, or left open (2). */
export const updateIdempotencyRecord = (
  server: ServerInstance,
  tx: Attempt,
  input: IncomingMessage,
  result: HandlerResult,
  reply: Uint8Array | undefined
): Effect.Effect<void> => {
  const { id, key, message } = input
  if (key === undefined) return Effect.void
  if (result.crashCause !== undefined) {
    const error = Replies.crashed(result.crashCause)
    return IdempotencyRecords.free(tx, server.keys, { key, messageId: id, tag: message.tag, reply: error })
  }
  if (result.locks || message.kind === "call" && reply === undefined) {
    return IdempotencyRecords.leaveOpen(tx, server.keys, key, id)
  }
  return Effect.map(
    IdempotencyRecords.complete(tx, server.definition, server.keys, { key, messageId: id, tag: message.tag, reply }),
    (expiryMillis) => expiryMillis === undefined ? undefined : notifyConsumer(server, tx, expiryMillis)
  )
}

/** A consumer that waits hears of the first key that will end. */
const notifyConsumer = (server: ServerInstance, tx: Attempt, expiryMillis: number): void => {
  if (server.definition.hosted) return
  tx.onCommit.push(() => {
    if (expiryMillis >= server.nextExpiryMillis) return
    server.nextExpiryMillis = expiryMillis
    server.wakeIdle?.()
  })
}

/** What the first key of a server changes of its head (3). */
export const idempotencyHeaderChange = (
  { definition }: ServerInstance,
  header: { readonly hasIdempotencyRecords: boolean },
  hasKeys: boolean
): { readonly hasIdempotencyRecords: true } | undefined =>
  hasKeys && !definition.hosted && !header.hasIdempotencyRecords ? { hasIdempotencyRecords: true } : undefined

/** The rows that a batch will read of keys. */
export const idempotencyPrefetchKeys = (
  { keys }: ServerInstance,
  envelopes: ReadonlyArray<Pick<Envelope, "key">>
): ReadonlyArray<Uint8Array> => {
  const recordKeys = envelopes.flatMap(({ key }) => key === undefined ? [] : [IdempotencyRecords.recordKey(keys, key)])
  return recordKeys.length === 0 ? recordKeys : [...recordKeys, keys.idempotency.count, ...(keys.isHosted ? [keys.alarm] : [])]
}
