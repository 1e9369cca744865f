/**
 * Reads or awaits the result of a message by its idempotency key, from any process.
 *
 * The result is in the key's idempotency record, which is `Open` until the message has its reply. A resent call waits
 * here for the reply to the first call, and `client.result` reads it.
 *
 * 1. A waiting caller watches the idempotency record and reads the reply from it. The record is read and the watch is
 *    registered in one transaction, so no reply is missed.
 * 2. If the record disappears while a caller waits, the server was killed.
 */
import * as Effect from "effect/Effect"
import * as Exit from "effect/Exit"
import type { BackendError } from "../../../../BackendError.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import { waitUntil } from "../../../store/watches/watchLoop.ts"
import * as IdempotencyRecords from "../../storage/idempotency/records.ts"
import type { ClientTarget } from "../../storage/layout/target.ts"
import * as Replies from "../replies/replyCodec.ts"

/** Waits until the record of an idempotency key is no longer open, and returns the encoded reply. */
export const awaitResult = ({ keys, tenant }: ClientTarget, key: string): Effect.Effect<Uint8Array, BackendError> => {
  const readReply = Effect.fnUntraced(function*(tx: Attempt) {
    const record = yield* IdempotencyRecords.read(tx, keys, key)
    if (record === undefined) return Replies.killed
    if (record._tag === "Open") return undefined
    const reply = yield* IdempotencyRecords.readReply(tx, keys, key, record)
    return reply ?? Replies.killed
  })
  return waitUntil(tenant, IdempotencyRecords.recordKey(keys, key), readReply)
}

/** Reads the current result of an idempotency key without waiting. */
export const readResult = Effect.fnUntraced(function*(server: ClientTarget, tx: Attempt, key: string) {
  const record = yield* IdempotencyRecords.read(tx, server.keys, key)
  if (record?._tag === "Open") return { _tag: "Waiting" } as const
  if (record?._tag !== "Done" || record.expiryMillis <= tx.timeMillis) return { _tag: "Unknown" } as const
  const reply = yield* IdempotencyRecords.readReply(tx, server.keys, key, record)
  // The definition may not have the record's tag, and a failure must not then look like a cast's success.
  if (reply !== undefined && IdempotencyRecords.hasFailed(record)) {
    return { _tag: "Done", exit: Replies.decodeLibraryError(server, record.tag, reply) } as const
  }
  const message = server.definition.messages.get(record.tag)
  return { _tag: "Done", exit: reply && message ? Replies.decode(server, message, reply) : Exit.void } as const
})
