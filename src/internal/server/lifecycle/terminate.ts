/**
 * Termination (`DgenServer.terminate`): the commit deletes the server's head, state, timers and place in the list.
 *
 * 1. A call that was handled and left open can no longer be answered: it fails with `ServerKilled`, and its key is free.
 * 2. Queued messages, dead letters, durable actions and idempotency records stay, for the next incarnation. Each takes its
 *    counters and index entries with it when it goes, so that no row is left after the last of them (rule H8).
 */
import * as Effect from "effect/Effect"
import type { Transaction } from "../../../Transaction.ts"
import * as Ranges from "../../encoding/tuple/ranges.ts"
import { clearCountersIfEmpty } from "../../queue/queue.ts"
import type { Attempt } from "../../transaction/attempt.ts"
import * as Replies from "../client/replyCodec.ts"
import { CallerSet, readDeferredCalls } from "../client/replyDelivery.ts"
import type { SavedState, ServerInstance } from "../dispatch/instance.ts"
import { freeOpen, setAlarmToNextExpiry } from "../storage/idempotencyRecords.ts"
import { notifyExpiry } from "./expiry.ts"
import { decodeWaitingKey, notifyDeleted } from "./kill.ts"

/** Ends the life of a server with this commit. `state` is what its actions get: the last one before the end. */
export const terminate = Effect.fnUntraced(function*(
  server: ServerInstance,
  tx: Attempt,
  state: unknown
): Effect.fn.Return<SavedState, never, Transaction> {
  const { keys } = server
  const callers = new CallerSet()
  for (const row of yield* readDeferredCalls(tx, keys)) {
    tx.clear(row.key)
    const caller = decodeWaitingKey(row.key, keys.waiting.length)
    if (caller !== undefined) callers.add(caller)
  }
  callers.send(tx, Replies.killed)
  yield* freeOpen(tx, keys, Replies.killed)
  tx.clear(keys.header)
  for (const prefix of [keys.state, keys.timers, keys.timerIds]) tx.clearRange(prefix, Ranges.endOf(prefix))
  tx.clear(keys.timerCount)
  tx.clear(keys.ref.listKey)
  const hasRecords = yield* setAlarmToNextExpiry(tx, keys)
  // A host does both for its own servers.
  if (!keys.isHosted) {
    yield* clearCountersIfEmpty(tx, keys)
    if (hasRecords) tx.onCommit.push(() => notifyExpiry(server.tenant, server.definition.name))
  }
  notifyDeleted(server, tx)
  tx.onPreCommitted.push(() => {
    server.cache = undefined
  })
  return { version: "", state, stored: undefined }
})
