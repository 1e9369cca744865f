/**
 * Fetches what a batch of queued messages (`batch.ts`) will read, so that its steps do not each wait for a round trip
 * to the store. `tx.prefetch` only fills the transaction's read cache, so a key that is missing here costs only time.
 *
 * `readHeaderAndQueue` fetches the keys that are known in advance. Once the messages are known, `keysToPrefetch` names
 * their idempotency records and their waiting markers, the keys that say whether their callers still wait.
 */
import * as Effect from "effect/Effect"
import * as Result from "effect/Result"
import { allReads } from "../../../base/runtime/eager.ts"
import type * as Envelopes from "../../../queue/envelope.ts"
import * as Queue from "../../../queue/queue.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import * as OpenCalls from "../../storage/rows/openCalls.ts"
import type { ServerInstance } from "../instance/instance.ts"
import { outboxReads, prefetchHistory } from "../instance/reads.ts"
import { likelyStateReads } from "../instance/record.ts"
import { idempotencyPrefetchKeys } from "../pipeline/deduplicate.ts"
import { firstWaitingMarkers } from "../replies/replyDelivery.ts"
import type { ConsumerState } from "./consumerState.ts"
import type { DecodedEnvelope } from "./undecodable.ts"

/** Reads the header, the head of the queue and its length. Prefetches, in the same round trip, what later steps read. */
export const readHeaderAndQueue = (
  server: ServerInstance,
  tx: Attempt,
  consumer: ConsumerState,
  isTimerCheckDue: boolean
) => {
  const { runsOnHostOrGuest, keys } = server
  const likelyReads = () => [
    // In this key, a transaction that keeps conflicting asks the server's other writers to back off.
    keys.backoff,
    firstWaitingMarkers(keys, consumer.batchLimit),
    ...outboxReads(tx, server.definition, keys),
    // A host runs a server only when it has work. A started server often finds its queue empty, and needs no state.
    ...runsOnHostOrGuest ? likelyStateReads(server, tx) : [],
    // The agenda says when the next timer is due. A host also needs that before it marks the server as idle.
    ...runsOnHostOrGuest && (isTimerCheckDue || consumer.mayClearReadyMarker) ? [keys.agenda] : []
  ]
  return allReads([
    tx.get(keys.header),
    Queue.peekBatch(tx, keys, consumer.batchLimit),
    // Only a server with a `maxQueueLength` needs the length.
    server.occupancy === undefined ? Effect.succeed(0) : Queue.length(tx, keys),
    prefetchHistory(tx, server),
    tx.prefetch(likelyReads)
  ])
}

/** Returns the keys that the messages will read. It stops at one that may lock, because a lock ends the batch. */
export const keysToPrefetch = (
  server: ServerInstance,
  tx: Attempt,
  count: number,
  envelopeAt: (index: number) => DecodedEnvelope
): ReadonlyArray<Uint8Array> => {
  const keys: Array<Uint8Array> = []
  const envelopes: Array<Envelopes.Envelope> = []
  for (let index = 0; index < count; index++) {
    const envelope = envelopeAt(index)
    if (Result.isFailure(envelope)) break
    envelopes.push(envelope.success)
    const { caller, tag } = envelope.success
    if (caller?.openCall !== undefined) keys.push(...OpenCalls.keysToRead(tx, server.keys, caller.openCall))
    else if (caller !== undefined) keys.push(server.keys.waitingKey(caller.millis, caller.instance, caller.id))
    if (server.definition.messages.get(tag)?.locks !== false) break
  }
  return [...keys, ...idempotencyPrefetchKeys(server, envelopes.map(({ key }) => ({ key })))]
}
