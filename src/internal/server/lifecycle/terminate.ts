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
import * as Answers from "../client/replyCodec.ts"
import { Callers, openCalls } from "../client/replyDelivery.ts"
import type { Saved, Server } from "../dispatch/instance.ts"
import { freeOpen, wakeAtFirstEnd } from "../storage/idempotencyRecords.ts"
import { notifyExpiry } from "./expiry.ts"
import { callerOf, signalEnd } from "./kill.ts"

/** Ends the life of a server with this commit. `state` is what its actions get: the last one before the end. */
export const end = Effect.fnUntraced(function*(
  server: Server,
  transaction: Attempt,
  state: unknown
): Effect.fn.Return<Saved, never, Transaction> {
  const { keys } = server
  const callers = new Callers()
  for (const row of yield* openCalls(transaction, keys)) {
    transaction.clear(row.key)
    const caller = callerOf(row.key, keys.waiting.length)
    if (caller !== undefined) callers.add(caller)
  }
  callers.send(transaction, Answers.killed)
  yield* freeOpen(transaction, keys, Answers.killed)
  transaction.clear(keys.head)
  for (const prefix of [keys.state, keys.timers, keys.timerIds]) transaction.clearRange(prefix, Ranges.endOf(prefix))
  transaction.clear(keys.timerCount)
  transaction.clear(keys.ref.listed)
  const hasRecords = yield* wakeAtFirstEnd(transaction, keys)
  // A host does both for its own servers.
  if (!keys.isHosted) {
    yield* clearCountersIfEmpty(transaction, keys)
    if (hasRecords) transaction.onCommit.push(() => notifyExpiry(server.tenant, server.definition.name))
  }
  signalEnd(server, transaction)
  transaction.onPreCommitted.push(() => {
    server.cache = undefined
  })
  return { version: "", state, stored: undefined }
})
